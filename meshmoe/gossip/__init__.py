"""Shared state: single-writer versioned entries that spread through the mesh. A state machine without I/O.

`Gossip` is driven with events and the time. `Gossip.view` is this node's view of all nodes.
"""
