"""Routes that report on the mesh or administer it, and Prometheus metrics.

- ``GET /mesh/address``: Only on the local socket. The ``url`` of the TCP port, and the ``api_key``.
- ``GET /mesh/fallbacks``: Only on the local socket. Lists the nodes at which a client can continue: ``node``, then
  ``address`` or the ``reason`` why there is none, and ``signatures`` of its URLs if it needs a key, with ``api_key`` if
  this node has the same one.
- ``/mesh/page``, ``/mesh/session`` and ``/mesh/session/key``: See `meshmoe.api.http.owner`.
- ``/mesh/keys`` and ``/mesh/state``: Only on the local socket. See `meshmoe.api.admin.keys`.
- ``POST /mesh/leave``: Does the same as ``meshmoe leave``, even if the client disconnects. It streams lines of
  ``{"remaining", "total", "text", "is_warning"}``, then ``{"done": true}`` or ``error``.
- ``POST /mesh/restart``: Does the same as ``meshmoe restart``, and streams like ``/mesh/leave``. With
  ``?cancel_on_disconnect=true``, a client that disconnects cancels it.
- ``POST /mesh/forget``: Does the same as ``meshmoe forget``, only on the local socket. The body has the ``node``.
  One that the mesh needs is refused with ``member_needed``, or with ``force`` forgotten with a ``warning``.
- ``POST /mesh/model``: Does the same as ``meshmoe model use``, without downloading, and needs the permission that
  ``/api/pull`` needs. The body has the ``name`` of a model from ``/mesh/models`` or of an earlier one, or on the local
  socket an absolute ``path``, and optionally ``force``. It streams ``switch`` objects, then
  ``{"done": true, "model", "switched"}`` or ``error``.
- ``GET /mesh/models`` and ``/mesh/models/NAME``: See `meshmoe.api.admin.choices`.
- ``GET /health`` gives the same answer as the status and ``meshmoe_ready``. For a minute after the scheduler has
  stalled, the ``reason`` of a 200 says so.

The web page follows the system's light or dark theme, and works with a keyboard.

The chat offers the mesh's model and the local models. It uses the model's chat template, or continues your text if the
model has none. You can attach, paste or drop text, PDF and Word files, and with a vision model images. Shift+Enter
starts a new line, and the *Reasoning* menu turns reasoning off or sets its effort. *System prompt and sampling* opens
the chat's settings, where an empty field means the model's default.

The node keeps the chats (`meshmoe.api.chats`). A tab asks for them and for the status only while it is visible, and
keeps a connection open only for a download or a switch. Browsers allow six of those at a time.

A model that reads only text gets a note in place of each earlier image.

Markdown, code and TeX are rendered, but HTML is shown as text and images become links. Model output can therefore never
run code or load anything.

``GET /mesh/events`` streams server-sent events to at most 256 clients:

- ``status`` comes first and holds the whole status. A client that reads too slowly misses events, and then receives a
  new ``status``.
- ``patch`` comes every second and holds the fields that changed. Objects are patched recursively, lists are replaced
  whole, and null is an ordinary value.
- ``sample`` comes every five seconds and holds the latest sample of the history.
- ``error`` ends the stream if its key is revoked.

``GET /mesh/history`` returns the samples of the last hour. Each has ``at_s`` and ``tokens_per_s``, and the
``hit_ratio`` (the share of expert calls computed on this node; in a group, its share of the work) and
``rounds_per_token`` (network waits) of the requests that finished since the previous sample.
"""
