"""The simulator of the protocols: the real state machines, driven as a node does, on a virtual network in virtual time.

`world` has the mesh that every scenario runs on: processes, addresses, joining, membership and gossip. The nodes of
`weights` add custody and placement to it, and those of `table` add the table of models and switching.
"""
