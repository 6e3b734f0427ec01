"""What sharing a model adds to an engine.

`remote` computes experts and layers for peers, `weights` moves and verifies experts, and `drivers` runs the state
machines of placement, routes, groups and custody. `meshmoe.node.worker` assembles them.
"""
