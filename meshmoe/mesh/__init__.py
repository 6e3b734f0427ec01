"""The method, as state machines without I/O: who is in the mesh, what each node holds, and which model is shared.

- `admission` decides who may join, `membership` who is alive, and `gossip` spreads each node's state.
- `placement` decides where experts are wanted, and which routes and groups exist.
- `custody` guarantees that no expert is lost while weights move.
- `availability` decides whether the mesh has the weights for a request, and otherwise words the refusal.
- `switching` agrees on the shared model, and on when it sleeps.

`meshmoe.network` and `meshmoe.sharing` run them on real sockets and time, and `meshmoe.lab.sim` on virtual ones.
"""
