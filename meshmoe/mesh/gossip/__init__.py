"""Shared state: single-writer versioned entries that spread through the mesh. A state machine without I/O.

`Gossip` is driven with events and the time. `Gossip.view` is this node's view of all nodes.

Changes are pushed at most every 0.5 s. With up to 17 nodes they go directly to all others, which is cheaper than any
forwarding. In larger meshes they go to four random peers, which forward them once. Holdings, claims and leaving are
sent immediately, but a loading node merges its changes into ten pushes per second. A gap is requested from the sender,
and every second a node compares digests with one random peer (anti-entropy).

A node's budget is ``5 + n`` kB/s, and at most 250 kB/s. When changes need more, pushes wait and are merged.
"""
