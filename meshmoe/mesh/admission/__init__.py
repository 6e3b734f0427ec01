"""Admission: which public keys belong to this mesh, and under which names.

- The connections of a group use libsodium's AEGIS-256 if all members have AES instructions, and its ChaCha20-Poly1305
  otherwise, with keys of their own.
- A node connects only to the key that it expects, and accepts messages only from admitted keys.
- All members share the mesh secret, stored in ``mesh.msgpack`` (mode 0600).
- A join token contains a member's address and public key, and a token secret derived from the mesh secret. A new node
  uses it to prove that it was invited. The proof is bound to the new node's key and name, and every member verifies it.

A malicious member can:

- return wrong results, and see the hidden states or tokens that it computes with;
- lie about its own load and experts, or take over experts and then lose them;
- lie about other members in gossip, because entries are forwarded from node to node and are not signed. This can
  mislead routing and placement. It does not make an honest node drop an expert, because that node first asks its
  successor directly;
- receive the requests of clients that move to another node, but not their API key;
- create tokens, admit other nodes and expel members;
- give a false vision encoder to a node without the model's files that joins through it, because the encoder's digest
  comes from that member. A node that has received no such digest accepts any undamaged encoder, and logs a warning. To
  have the encoder verified, restart that node with ``--peer`` set to an up-to-date node.

Every message is checked for size before it is decoded, and against its type and the model afterwards. No message uses
pickle. A name in a message is used as a file name only if it is one of the model's own units, and weights are kept only
if their digest matches the manifest.

A peer that keeps sending invalid messages is disconnected. Plausible but wrong numbers are not detected by default:
``meshmoe join --spot-check 0.01`` repeats 1% of the calls on a second node, and reports disagreements. That node's own
requests then use no pipelines.

Assumptions:

- Clocks matter only for token expiry, and only on the member that admits the new node.
- An expelled node can still reach a member that has not yet received the expulsion.
- A member assigns a name to a new key only if it is not connected to the old key. A wiped machine that returns under
  its old name needs a token, and its old process must be gone.
"""
