"""Routes that report on the mesh or administer it, and Prometheus metrics.

- ``GET /mesh/address``: Only on the local socket. The ``url`` of the TCP port, and the ``api_key``.
- ``GET /mesh/fallbacks``: Only on the local socket. Lists the nodes at which a client can continue: ``node``, then
  ``address`` or the ``reason`` why there is none, and ``signatures`` of its URLs if it needs a key, with ``api_key`` if
  this node has the same one.
- ``POST /mesh/leave``: Does the same as ``meshmoe leave``, even if the client disconnects. It streams lines of
  ``{"remaining", "total", "text", "is_warning"}``, then ``{"done": true}`` or ``error``.
- ``POST /mesh/forget``: Does the same as ``meshmoe forget``, only on the local socket. The body has the ``node``.
  One that the mesh needs is refused with ``member_needed``, or with ``force`` forgotten with a ``warning``.
- ``POST /mesh/model``: Does the same as ``meshmoe model use``, without downloading, and only on the local socket. The
  body has an absolute ``path`` or the ``name`` of an earlier model, and optionally ``force``. It streams ``switch``
  objects, then ``{"done": true, "model", "switched"}`` or ``error``.
- ``GET /health`` gives the same answer as the status and ``meshmoe_ready``. For a minute after the scheduler has
  stalled, the ``reason`` of a 200 says so.

The web page follows the system's light or dark theme, and works with a keyboard.

The chat offers the mesh's model and the local models. It uses the model's chat template, or continues your text if the
model has none. A tab keeps its conversation across reloads and node restarts until you choose *New chat*. With a vision
model, you can attach, paste or drop images. Shift+Enter starts a new line, and the *Reasoning* menu turns reasoning off
or sets its effort. *System prompt and sampling* opens the settings, where an empty field means the model's default.

Markdown is rendered, but HTML is shown as text and images become links. Model output can therefore never run code or
load anything.

``GET /mesh/events`` streams server-sent events to at most 256 clients:

- ``status`` comes first and holds the whole status. A client that reads too slowly misses events, and then receives a
  new ``status``.
- ``patch`` comes every second and holds the fields that changed. Objects are patched recursively, lists are replaced
  whole, and null is an ordinary value.
- ``sample`` comes every five seconds and holds the data for the web page's charts.

``GET /mesh/history`` returns the samples of the last hour. Each has ``at_s`` and ``tokens_per_s``, and the
``hit_ratio`` (the share of expert calls computed on this node; in a group, its share of the work) and
``rounds_per_token`` (network waits) of the requests that finished since the previous sample.
"""
