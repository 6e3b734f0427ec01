"""The parts of a node that need no model: addresses, keys, discovery, membership and gossip.

A machine was cloned. The clone is rejected while another running node has its name or key. Give it a token and another
``--name`` to make it a separate node.

A machine's address changes. The node announces its new address, unless ``--listen`` names a specific one. If all nodes
moved at once, this needs multicast between them.

A node returns with another ``--model``, ``--weights`` or ``--dtype``. It is rejected while other nodes are running.
``meshmoe model use`` changes a mesh's model.

The network splits. Each side continues with the experts that it can reach, and the sides merge when the network heals.

A node that has never joined exits with code 5 if it cannot reach its ``--peer``. Without ``--listen``, a node that
finds port 7337 in use picks free ports and prints them.

Port 7337 carries control messages, 7338 hidden states and 7339 weights. 7336 is for groups, and for peers that call
back because they cannot be dialed. ``--peer`` takes priority over discovery, and chooses among several meshes.
"""
