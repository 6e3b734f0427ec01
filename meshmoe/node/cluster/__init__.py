"""The parts of a node that need no model: addresses, keys, discovery, membership and gossip."""
