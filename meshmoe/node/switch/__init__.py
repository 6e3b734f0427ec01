"""Carries out model switches on a node. `meshmoe.mesh.switching` has the protocol.

`commands` asks for a switch, `driver` takes part in it, and `files` knows what the node has of each model.
`download_driver` takes part in a download, and `disks` deletes what a user has removed on all machines.

The stages, which the command and the status show:

- ``checking``: The node computes the model's digests and tries to load it, or reads its headers on the hub.
- ``preparing``: If the nodes have enough memory, each copies its share of the model from the others to its disk.
  If none has the model, each first downloads a part of it: see `downloading`.
- ``draining``: Running requests finish, for up to 5 minutes. Any that take longer end with a retryable error.
- ``loading``: Every node frees the old model and loads the new one from its disk.
- ``held``: The switch is complete.

New requests wait while the nodes drain and load: up to 1,024 of them, for up to 5 minutes. Beyond that they get a 503.
A switch can be started only through a node's local socket. After it, the old model stays shared, and takes
turns with the new one. `waiting` tracks the nodes' parts of such models, and `handing_over` moves a leaving node's.

If the model is damaged, unsupported or too large, or a disk is full, the switch is ``refused`` with the reason, and no
request is interrupted. ``--force`` skips the check of the mesh's total memory. If the mesh cannot load the model after
all, the switch is ``reverted``, and all nodes load the old model again. A switch goes on when a node fails, if the
others have enough memory and all the weights. Of two switches at once, the later one wins.

Limits:

- A node needs disk space for its share of both models.
- The memory check is an estimate. What it misses ends in a revert.
- A model may have at most 40,000 experts.
"""
