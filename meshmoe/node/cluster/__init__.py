"""A node's place in the mesh, with or without a model: addresses, keys, discovery, membership and gossip."""
