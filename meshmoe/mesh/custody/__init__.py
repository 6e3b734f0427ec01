"""Custody guarantees that no expert is lost: for each one, some nodes promise to keep it. A state machine without I/O.

`CustodyMachine` (`machine`) takes events and the time, and returns effects (`events`). After any change, the
`custodian` reviews all experts at once, as sets. It decides which to claim (`vacancies`), to fetch (`intake`) and to
drop, and which other custodians to query so as to release them (`questions`). The `survey` has what the other nodes
gossip, and `guardians` names the nodes that should have custody of each expert. This node's own claims are in
`records`, and its budget in `memory`. Only `rule` decides when a claim may be released.

The rule does not guarantee progress, which depends on these policies:

- A leaving node takes and claims nothing more. Otherwise it could become a custodian again just before it exits.
- The two slots are on different nodes, so free capacity counts only on a node that lacks the expert. If only the other
  custodian has free capacity, it takes over experts of which it is the guardian, which frees capacity elsewhere. Plans
  keep some space free on every node for this, where they can.
- A node that must give an expert away before it can take another comes last when vacancies are filled. Otherwise all
  nodes would wait for the first node of the mesh, which filled its capacity with claims before the others joined. A
  guardian that maps its experts from files is exempt: it pages the expert until it has capacity again, which saves
  another node from fetching it in vain.
- A node fills its own vacancies before those that others have left. They may only be slow.
"""
