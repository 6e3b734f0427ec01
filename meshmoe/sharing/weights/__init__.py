"""Transfers weights from peers and from the hub.

A node checks the weights that it loads or sends against the model's digests, and checks them again while it is idle. It
fetches damaged weights from its peers again, and recreates damaged caches. If one of the model's own files is damaged,
the node names it; delete the model, and download or copy it again.

- A response that ends between a change to a mapped file and its detection can be wrong. Later ones never build on it;
  see `meshmoe.sharing.weights.damage`.
- If a mapped file is truncated or hits a bad sector during a request, the node exits with code 3, and other nodes
  continue the request.
- Damage in RAM or GPU memory is not detected.
"""
