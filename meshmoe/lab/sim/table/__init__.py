"""Simulates one to four nodes with the real table of models, on the nodes of `meshmoe.lab.sim.switching`.

The table, sleep, switching, membership, gossip, the roster and `meshmoe.status.availability` are the real ones. Loading
is a delay, and a simple rule stands in for custody and placement.

Clients ask for shared, local and forwarded models in little memory. Users stop models, delete their files, and share
others. A seed has three parts:

1. Nodes crash, return, pause and part.
2. The mesh is healthy, but a drive stalls, a newcomer takes minutes to get the trunk, and a member leaves.
   Then requests race with the mesh's falling asleep.
3. A node is off for good, or has lost some of its files.

`run_table_seed` checks the properties of a switch, and these:

- No model closes under a request of its own node, and the models never take more memory than there is.
- In the last two parts, every request ends within a bound. It is refused only if an oracle, which sees all disks and
  capacities, finds no way to serve it. Each node's status says that the shared model serves exactly if the oracle does.
- No node then closes the shared model under a request of another, or runs custody before its peers have woken.
- An idle mesh closes all its models, and stays so.
"""

from meshmoe.lab.sim.table.world import run_table_seed

__all__ = ["run_table_seed"]
