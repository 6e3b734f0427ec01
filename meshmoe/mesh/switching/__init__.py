"""How a mesh chooses its model without a leader. It does no I/O.

`target` has the record of which model should be loaded, `records` the switches, and `machine` their protocol.
`download` comes before a switch to a model that no node has, and `removals` deletes one on all disks.
"""
