"""Finds, downloads and removes models, and says how much memory they need.

A draft model serves the requests that its node receives, and runs on the CPU in 8 bits. If it cannot be used, the node
serves without it, and the status gives the reason.

Multi-token prediction (MTP):

- The layer may be in the model's files, or in an ``mtp-MODEL.gguf``. That file may be beside a GGUF model, above the
  model's folder (such as ``Q4_K_M/``), or in a folder ``MTP/``. ``--draft-model FILE`` names one elsewhere.
- The file is downloaded with the model, or fetched from peers.
- Other families' MTP layers are not supported. ``meshmoe status`` says why a layer is not used.
- Gemma 4 has an *assistant* instead: an ``mtp-MODEL.gguf``, or ``--draft-model google/gemma-4-E2B-it-assistant``. It
  runs on the node that has the model's last layers.
- The CPU computes the layer in 4 bits, which takes 0.8 GB for Qwen3.6-35B-A3B. It is not loaded if memory is short, or
  with ``--drafts lookup`` or ``--drafts off``.

A node finds a moved download again. Removal never deletes files that meshmoe did not download or that the user has
changed, anything in the hub's own cache, or a model that is in use. A model that a mesh serves counts as in use even
while this machine's node is stopped, unless that node is the mesh's only member.
"""
