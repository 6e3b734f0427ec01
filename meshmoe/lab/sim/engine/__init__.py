"""A seeded, deterministic simulation of the real engine, in the manner of FoundationDB and TigerBeetle.

Several nodes run in one process, with tiny real models and the product's own scheduler, KV pool, layer server, KV
transfer, drafts and remote calls. Only threads, clocks and the network are simulated, and the seed stands in for
placement and membership. The C relay, groups and the disk cache are left to ``meshmoe chaos``.

`seed.run_seed` checks that every response equals a plain node's, that every request ends, that no wake-up is missing,
and that all KV blocks and call slots are free afterwards. All randomness comes from the seed, so a failure can be
replayed from its number.

Before every step, each node must be within its memory budget. That is the size of its KV cache, plus the trunk of the
layers that it has computed lately and whose experts have not left. Neither part may borrow from the other. The engine
decides which layers to release as routes change, nodes crash and experts move.

The seed draws the requests, the sizes of the KV caches, routes for decode and for long prompts, migrations, failed
batches, late and broken links, crashes, and the points at which threads switch. Some faults are aimed at messages, so
that each step of a protocol meets them. Most seeds scale the engine's thresholds down, so that 384 tokens reach
snapshots, standby copies, repairs and the release of unused layers.

The models cover each kind of KV cache, sliding windows included, and both backends. Responses are compared by their
tokens and log probabilities, and all counters must return to zero. Plain ``meshmoe sim`` covers membership and
placement. Images and GPUs are neither here nor in ``meshmoe chaos``.
"""
