"""``meshmoe chaos``: injects seeded faults into real node processes under load, and checks the mesh's guarantees.

The seed fixes the following, but not the timing. ``--model`` and ``--join`` override it.

- The model: the bundled one, or a tiny random one that is recurrent, has sliding windows or latent attention, or is
  plain.
- The layout: default decisions; groups with ``--groups always`` on two or all nodes; or 20 ms links and a model that
  drafts for itself. Fifteen consecutive seeds cover every kind of tiny model in every layout.
- The nodes: unequal capacities, KV caches of 700 to 9,000 tokens, draft sources, KV sharing and the on-disk prefix
  cache.
- The requests: long prompts, shared prefixes, continued conversations, sampling, penalties, schemas, stop strings and
  disconnects. They come in waves with quiet periods between them, because a new request would hide a lost wake-up.

With ``--sleep``, random nodes also put the model to sleep, amid the faults, and the next requests wake it. With
``--switch``, they switch between the model and a copy that has another digest.

The command prints a ``PROBLEM`` line and exits with 1 if one of these guarantees is broken:

- Every response has the token ids, log probabilities, text and finish reason of a single node without drafts or prefix
  caching. Otherwise it counts as ``wrong``.
- Every request ends within 100 s, or counts as ``hung``. It may end with an error only if its node goes down or is
  busy, or if experts are unavailable.
- No node logs a traceback, or that it has made no progress.
- No expert is lost, and all nodes agree on the placement within 180 s of the last fault.
- After a final wave without faults, all KV blocks are free. Only blocks that a node held for peers before that wave may
  remain, because a fault can lose their release.

The line ``reached`` shows what the run has exercised. A run of less than 80 s compresses the schedule, so ``--nodes 3
--duration 40s`` still has several faults.
"""
