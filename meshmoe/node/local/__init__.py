"""Local models: those that one node runs by itself, whether or not the mesh shares another.

The node needs no restart, and notices updated files within 5 s. An inference request never starts a download, and a
name that no node has gets a 404 with the names that exist. ``meshmoe list``, the web page, ``/v1/models`` and
``/api/tags`` list the models of all nodes, and ``meshmoe ps`` and ``/api/ps`` those that are loaded.

A model loads at its first request, and concurrent requests share one load. It is unloaded when it has been idle for
``--keep-alive`` (5 minutes by default), or earlier, least recently used first, when another model needs its memory. A
model is never unloaded during a request. A request's ``keep_alive`` field sets the time for its model, in seconds or as
a duration such as ``"10m"``: 0 unloads the model after the response, and a negative value keeps it. As in Ollama, a
request to ``/api/generate`` or ``/api/chat`` without a prompt only loads the model, or unloads it if ``keep_alive`` is
0.

A model is loaded as the shared one is (`meshmoe.node.table.assembly`), and `meshmoe.memory.division` divides the
memory that it gets. Idle models are unloaded until it has room for its weights and ``--context``, or else 4,096 tokens.
``/api/ps`` reports the context length that results. The shared model gives way too, unless it must stay loaded. A model
that is too large even then is paged from disk, unless there is a ``--local-memory``.

If models in use hold the memory that another needs, its requests wait for up to 5 minutes. A model that cannot fit gets
a 503 at once, which says how many bytes are missing.

Nodes announce their local models. A node that lacks the model forwards the request over the mesh's encrypted
connections to the oldest member that has it, and stays with that copy, even after a restart. That node needs no
``--http``, and the response names it in the header ``x-meshmoe-node``.

If the usual copy is damaged or does not fit, or its node fails, stops or is overloaded, a node with the same files
answers. Another revision never does, unless the usual copy has never answered, or no member has its files any more. A
request that would wait for memory goes to a copy that gives the same bits, if there is one. So does a stream that has
begun, which continues with the same tokens, and otherwise ends with an error event. The models of absent members are
remembered, and a refusal names the machine. `meshmoe.node.local.ranking` decides all this.

If several nodes have a model, a burst at any node is spread over all, by the balancer of the mesh's routes. Each
request goes where it is predicted to finish first, and a conversation stays with its KV cache. The first burst makes
the peers load the model, and no request waits for that.

Only copies that give the same bits are used: the same files and meshmoe version, and a context that is no shorter.
Embedding and reranking models, and those on the transformers backend, also need the same CPU features and
``--threads``. A node is left out if it is four times as slow, or has not measured its speed because it holds no
experts. ``/v1/responses`` is spread only with ``"store": false``.

Limits:

- Each local model has its own ``--threads`` threads. A request to one slows down the mesh's model while it runs.
- Loaded models may together exceed ``--kv-cache-disk``, until the next one is loaded.
- The memory of a vision encoder is booked only once the first image has loaded it.
- A forwarded request must carry its images; ``--images-from`` does not apply to it. A forwarded ``/v1/responses``
  request is stored on the node that answered, so ``GET /v1/responses/ID`` works only there.
- While a user switches the mesh's model, requests for the local models of other nodes wait.
- A stream that moves to another node is generated again from its start, so it pauses for as long as that takes.
- A forwarded request gets the defaults, such as ``--system``, of the node that received it.
- A node announces about 80 models. Further ones answer only requests sent to that node.
"""
