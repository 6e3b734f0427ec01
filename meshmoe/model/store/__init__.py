"""Content-addressed weights: manifests, digests, and the partial store of a node without the model's files.

``meshmoe disk`` shows three kinds of files:

- fetched: models downloaded from the hub, in ``~/.local/share/meshmoe/models``.
- peers: the trunk and the packed experts that a node received from its mesh, in ``~/.local/state/meshmoe/NODE/models``.
  A partial download also takes one copy of each.
- packed: the experts of a model's own files in the kernels' layout, and with unified memory the trunk too, in
  ``~/.cache/meshmoe/packed``. The nodes of one user share them.

Packed experts are memory-mapped. Without a packed copy, a node packs them into RAM at every start. A node that has
downloaded its model adds that copy only if it has a GPU, or while its experts do not fit in RAM. One that has the
user's own files, or runs a local model, keeps a packed copy of the experts that it has held. ``--packed-copy on``
always keeps that copy. With ``off``, a node never does, and cannot page. Experts that are loaded while requests wait
for them get their packed files afterwards.

Experts from peers are stored twice with ``--weights`` or a narrower ``--dtype``, and for some safetensors checkpoints,
such as GPTQ, AWQ, Llama 4 and gpt-oss.

Spare experts are those that a node has received and no longer holds. After a peer's crash they load without a transfer,
so the node keeps up to 0.4× as much of them as it holds (``--spare-experts``).

A packed copy is deleted when no node has used it for 30 days, or when another model needs the space. meshmoe leaves a
tenth of the disk free, up to 10 GiB. If that is impossible, it does without the copy.
"""
