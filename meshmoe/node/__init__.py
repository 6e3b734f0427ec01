"""A running node: connects the state machines and the engine to sockets, time and disks.

`node` has the life cycle, `table` runs the models, and `worker` has what sharing adds to a loaded one.

``--state DIR`` alone is enough for a user without a home directory or in a read-only container. If there is no other
place for the socket, it is then ``DIR/meshmoe.sock``. Only one running process may use a state directory.

The ``read`` directory makes prefix caching survive a restart for prefixes of 1,024 tokens or more. Its files encode the
content of prompts and have mode 0600. Beyond ``--kv-cache-disk`` (4 GiB by default), the least recently used ones are
deleted, and 5% of the disk always stays free. ``--kv-cache-disk off`` disables them.
They also expire (`meshmoe.state.saved_prompts`).

When a resource is exhausted:

- disk space, or a read-only state directory: At its first start the node exits, because it cannot store its key. Later
  it continues with what it has and fetches no weights. ``meshmoe status`` names the node.
- file descriptors: The node raises its limit to at most 65,536, because each mapped expert takes one, and exits if it
  is allowed fewer than 192. At the limit it refuses connections.
- a container's or service's CPUs and memory: The node respects the tightest of the machine's, cgroup, quota and
  affinity limits. ``meshmoe doctor`` shows them.
- the node's memory budget: Experts stay within ``--capacity`` unless they are paged, peers' calls within 256 MiB, and
  the KV cache within its part of `meshmoe.memory.division.divide_memory`. The trunk and network buffers are extra.
- memory taken by other programs: The node answers 503 to clients and ``busy`` to peers until memory is free again. If
  it cannot allocate even a thread, it drops the connection or exits.
"""
