"""Scenarios in which one to five nodes run the real table of models.

The table, switching, membership, gossip, the roster and `meshmoe.mesh.availability` are the real ones. Loading is a
delay, and a simple rule stands in for custody and placement.

``meshmoe sim --switch`` has users switch the model while nodes crash, pause and part. It checks these properties:

- A switch is decided only when nodes with enough memory are ready, and have every expert on their disks.
- Unless the drain times out, no model closes under a request of its own node.
- A node's ledger never goes back within a process.
- After the faults end, all nodes serve one model, which is the ledger's, and no switch is left in progress.
- A last switch that is possible then succeeds, and one that is not leaves the model as it was.

In ``meshmoe sim --table``, clients ask for shared, local and forwarded models in little memory. Users stop models,
delete their files, and share others, and computations fail. A seed has three parts:

1. Nodes crash, return, pause and part.
2. The mesh is healthy, but a drive stalls, a newcomer takes minutes to get the trunk, and a member leaves. Then
   requests race with the mesh's falling asleep while a node joins, a document search runs, and a node restarts.
3. A node is off for good, or has lost some of its files.

It also checks these properties:

- The models never take more memory than there is, and a document search loads each of its models once.
- In the last two parts, every request ends within a bound. It is refused only if an oracle, which sees all disks and
  capacities, finds no way to serve it. Each node's status says that the shared model serves exactly if the oracle does,
  and claims no more context than a request then gets.
- No node then closes the shared model under a request of another, or runs custody before its peers have woken.
- An idle mesh closes all its models, and stays so.
"""
