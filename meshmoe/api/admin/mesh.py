"""The node's own routes: the model list, health, membership, routing traces, status, model switches and leaving.

While any client follows a node, the node builds one status per second, encodes it once, and sends the same bytes to
every watcher. Updates are JSON merge patches (RFC 7386, except that null is an ordinary value), which need no library
on either side.

``GET /mesh/status`` and ``/metrics`` instead get a status that is built after the request arrives, so a script sees the
effect of its last action. A node builds at most ten per second, and requests that come faster share the next one.

The status is built on the event loop, which also handles expert calls. Building one for each watcher would multiply
that cost, and all of it would fall at the same moment of each second.

The map of holders is the expensive part, so it is cached until holders, resident experts or members change.
"""

from __future__ import annotations

import io
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
import trio
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from meshmoe.api.callers import Permission, caller_of
from meshmoe.api.errors import JsonResponse, error_answer
from meshmoe.api.models import offered_models, registry_of
from meshmoe.api.prompt.request_body import defaults_of
from meshmoe.api.streaming import (
    Dialect,
    ProgressLines,
    StreamedResponse,
    encode_event,
    progress_response,
    watching,
    while_wanted,
)
from meshmoe.chat.fields import GenerationFields
from meshmoe.chat.settings import resolve_settings
from meshmoe.core.errors import MeshmoeError, NotReadyError, OverloadedError, RequestError
from meshmoe.core.ids import NodeId
from meshmoe.core.nesting import parse_json
from meshmoe.library.dependents import Member, what_depends_on
from meshmoe.library.inventory import ModelRow
from meshmoe.library.matching import Copy, Match, loosest_for_command, resolve
from meshmoe.library.places import why_not_shared
from meshmoe.library.recommended import require_hub_name
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.network.admission_driver import AdmissionDriver
from meshmoe.node.local.directory import Selection
from meshmoe.node.node import Node
from meshmoe.status.findings import with_findings
from meshmoe.status.schema import LeaveProgress, LocalModelStatus, NodeStatus
from meshmoe.tasks import open_service_nursery


async def list_models(request: Request) -> JsonResponse:
    """Answer ``GET /v1/models``. The one that ``default`` means comes first."""
    registry = registry_of(request)
    rows = await offered_models(request)
    if not (registry.has_only_unshared or registry.mesh.model_name or any(row.shared for row in rows)):
        registry.mesh.require_ready()
    models = []
    for row in rows:
        models.append(_described(request, row))
        if row.shared is not None and row.full_name == registry.mesh.model_name:
            models += [_model(request, name) for name in registry.mesh.model_aliases]
    ids = [model["id"] for model in models] or [None]
    ends = {"first_id": ids[0], "last_id": ids[-1], "has_more": False}
    return JsonResponse({"object": "list", "data": models, **(ends if _is_anthropics(request) else {})})


async def one_model(request: Request) -> JsonResponse:
    """Answer ``GET /v1/models/{id}``."""
    name = request.path_params["name"]
    registry = registry_of(request)
    selection = await registry.select(name)
    if selection.is_mesh_model and name in registry.mesh.model_aliases and selection.name == registry.mesh.model_name:
        return JsonResponse(_model(request, name))
    for row in await offered_models(request, searches=False):
        names = [row.full_name, *(copy.name for copy in row.copies)]
        if selection.listed_name in names:
            return JsonResponse(_described(request, row))
    return JsonResponse(_model(request, selection.name))  # The status does not list it yet.


def _described(request: Request, row: ModelRow) -> dict[str, Any]:
    """Return a model's entry. If it is listed under a short name, ``meshmoe.full_name`` has that of the status."""
    if row.shared is not None and row.full_name == registry_of(request).mesh.model_name:
        model = _model(request, row.name)
    elif row.shared is not None and not any(copy.context_tokens for copy in row.copies):
        model = _waiting_model(request, row.name)
    else:
        model = _local_model(request, row.name, row.copies[0])
    full_name = row.copies[0].name if "node" in model.get("meshmoe", {}) else row.full_name
    if full_name != row.name:
        model["meshmoe"] = {**model.get("meshmoe", {}), "full_name": full_name}
    return model


def _is_anthropics(request: Request) -> bool:
    """Return whether the client uses Anthropic's API, which has the same path but needs more fields."""
    return "anthropic-version" in request.headers


def _listed(request: Request, name: str, created_s: int) -> dict[str, Any]:
    model: dict[str, Any] = {"id": name, "object": "model", "created": created_s, "owned_by": "meshmoe"}
    if _is_anthropics(request):
        created = datetime.fromtimestamp(created_s, UTC).isoformat().replace("+00:00", "Z")
        model |= {"type": "model", "display_name": name, "created_at": created, "lifecycle": "active"}
    return model


def _local_model(request: Request, name: str, model: LocalModelStatus) -> dict[str, Any]:
    own = {"kind": model.kind, "node": model.node, "loaded": model.context_tokens > 0}
    has_context = model.kind == "generate" and model.context_tokens > 0  # It depends on the memory at loading.
    context = _context_fields(request, model.context_tokens) if has_context else {}
    return {**_listed(request, name, model.modified_s), **context, "meshmoe": own}


def _context_fields(request: Request, tokens: int) -> dict[str, Any]:
    """Return the fields from which clients read the context length: vLLM's, llama.cpp's and Anthropic's."""
    anthropics = {"max_input_tokens": tokens} if _is_anthropics(request) else {}
    return {**anthropics, "max_model_len": tokens, "meta": {"n_ctx": tokens}}


def _waiting_model(request: Request, name: str) -> dict[str, Any]:
    """Describe a shared model that sleeps, or waits for its turn."""
    model = _listed(request, name, request.app.state.service.started_s)
    return {**model, "meshmoe": {"kind": "generate", "loaded": False, "shared": True}}


def _model(request: Request, name: str) -> dict[str, Any]:
    model = _listed(request, name, request.app.state.service.started_s)
    try:
        service = registry_of(request).mesh.loaded()
        # Present only if true. Clients use it to choose between chat and plain completion.
        taught_to_chat = {"chat_template": True} if service.tokenizer.chat_template else {}
        in_effect = resolve_settings(GenerationFields(), defaults_of(request), service).sampling
        sampling = {"sampling": in_effect} if in_effect else {}
        takes_images = service.vision is not None and not service.vision.unsupported_reason
        sees = {"images": True} if takes_images else {}
        own = {"context_tokens": (tokens := service.context_tokens), **taught_to_chat, **sees, **sampling}
        return {**model, **_context_fields(request, tokens), "meshmoe": own}
    except MeshmoeError:
        if registry_of(request).delays(Selection(name)):
            return _waiting_model(request, name)
        return model


async def mesh_leave(request: Request) -> ASGIApp:
    """Answer ``POST /mesh/leave``: leave the mesh, and stream the progress as newline-delimited JSON.

    The lines are `LeaveProgress` objects. The last one is ``{"done":true}``, or an error in OpenAI's format. Leaving
    continues if the client disconnects, so that the node is never left half-way out.
    """
    return _departure(request.app.state.service.leave)


async def mesh_restart(request: Request) -> ASGIApp:
    """Answer ``POST /mesh/restart`` like `mesh_leave`. The node hands nothing over, and its process starts again.

    With ``?cancel_on_disconnect=true``, the node keeps running if the client disconnects before it goes down.
    """
    cancels = request.query_params.get("cancel_on_disconnect") == "true"
    cancelled = request.scope["state"]["connection"].gone if cancels else None
    return _departure(partial(request.app.state.service.restart, request.app.state.check_start, cancelled))


def _departure(depart: Callable[[], AbstractAsyncContextManager[AsyncIterator[LeaveProgress]]]) -> ASGIApp:
    async def leave(lines: ProgressLines) -> None:
        async with depart() as progress:
            async for step in progress:
                await lines.send_line(step)
            await lines.send_line({"done": True}, more=False)

    return progress_response(leave)


_LIFETIME_S_MAX = 10 * 365 * 24 * 3600


class NewTokenBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /mesh/tokens``. A lifetime of 0 means that the token never expires."""

    lifetime_s: Annotated[int, Meta(ge=0, le=_LIFETIME_S_MAX)] = 24 * 3600
    label: Annotated[str, Meta(max_length=64)] = ""


class ExpelBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /mesh/expel``."""

    node: Annotated[str, Meta(max_length=63)]


class ForgetBody(ExpelBody):
    """Body of ``POST /mesh/forget``. With ``force``, the member is forgotten although the mesh needs it."""

    force: bool = False


async def tokens(request: Request) -> JsonResponse:
    """Answer ``GET`` and ``POST /mesh/tokens``."""
    keeper = _keeper(request)
    if request.method == "POST":
        body = await _body(request, NewTokenBody)
        node: Node = request.app.state.service
        await node.open_to_network()
        return JsonResponse(await _keeper(request).new_token(body.lifetime_s, body.label))
    return JsonResponse({"tokens": keeper.tokens()})


async def own_token(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/own-token`` with the ``word`` for ``--peer`` that a start prints. It may be empty."""
    node: Node = request.app.state.service
    return JsonResponse({"word": node.join_token()})


async def one_token(request: Request) -> Response:
    """Answer ``DELETE /mesh/tokens/{id}``."""
    await _keeper(request).revoke_token(request.path_params["id"])
    return JsonResponse({"revoked": True})


async def rotate(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/rotate``."""
    await _keeper(request).rotate_secret()
    return JsonResponse({"rotated": True})


async def expel(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/expel``."""
    body = await _body(request, ExpelBody)
    keeper = _keeper(request)
    loss = what_depends_on(Member(request.app.state.service.status(), body.node))
    await keeper.expel(NodeId(body.node))
    return JsonResponse({"expelled": body.node, **({"warning": loss} if loss else {})})


async def forget(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/forget``."""
    body = await _body(request, ForgetBody)
    network = request.app.state.service.network
    if network is None:
        raise NotReadyError("this node is starting: try again in a moment")
    is_absent = body.node not in network.gossip.view.nodes
    loss = what_depends_on(Member(request.app.state.service.status(), body.node)) if is_absent else ""
    if loss and not body.force:
        raise RequestError(
            f"{loss}: start it, or if it is gone for good, run `meshmoe forget --force {body.node}`",
            code="member_needed",
            http_status=409,
        )
    await network.roster.forget(NodeId(body.node))
    return JsonResponse({"forgotten": body.node, **({"warning": loss} if loss else {})})


class UseModelBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /mesh/model``: a ``path`` on the node's machine, or the ``name`` of a listed or earlier model.

    A created model is refused, because the mesh would lack its Modelfile.
    With ``download``, the name is one on the hub, and each node downloads its part of the model.
    Beside a path, ``asked`` is the user's name for it, which chooses the Modelfile of a file in Ollama's store.
    With ``may_sleep``, the model sleeps when it is idle. Otherwise it stays loaded.
    """

    path: Annotated[str, Meta(max_length=4096, pattern=r"^[^\x00]*\Z")] = ""
    name: Annotated[str, Meta(max_length=500, pattern=r"^[^\x00]*\Z")] = ""
    force: bool = False
    may_sleep: bool = False
    download: bool = False
    everywhere: bool = False
    check: bool = False
    asked: Annotated[str, Meta(max_length=4096)] = ""


_PROGRESS_S = 0.25


async def mesh_model(request: Request) -> ASGIApp:
    """Answer ``POST /mesh/model``: switch the mesh's model, and stream the progress as newline-delimited JSON.

    The lines are `SwitchStatus` objects. The last one is ``{"done":true,"model":NAME,"switched":BOOL}``, or an error in
    OpenAI's format. A switch that has been proposed continues if the client disconnects.

    ``DELETE`` stops sharing or downloading the model with some ``name``, and answers ``{"done":true,"model":NAME}``.
    With ``everywhere``, all members also delete it, and ``left`` has those that have not yet, each with the reason.
    With ``check`` too, the name is only looked up.
    """
    body = await _body(request, UseModelBody)
    service: Node = request.app.state.service
    commands = service.shared.commands
    if request.method == "DELETE" and body.everywhere:
        await registry_of(request).refresh()
        name = registry_of(request).select_stored(body.name)
        left = {} if body.check else await commands.remove_everywhere(name)
        return JsonResponse({"done": not body.check, "model": name, "left": left})
    if request.method == "DELETE":
        if name := commands.cancel_download(body.name):
            return JsonResponse({"done": True, "model": name})
        model = registry_of(request).select_shared(body.name)
        await while_wanted(request, partial(commands.stop_sharing, model.digest))
        return JsonResponse({"done": True, "model": model.name})
    if body.path:
        caller_of(request).require(Permission.SOCKET, "giving a path")
    if bool(body.path) == bool(body.name) or (body.path and not Path(body.path).is_absolute()):
        raise RequestError("give either an absolute path or a name")
    if service.shared.waits_for_mesh:  # An unknown name would make the client download the model in vain.
        raise NotReadyError(
            f"node {service.settings.node} is away from its mesh: start another member to switch models"
        )
    wanted: Path | ModelRef | str = Path(body.path)
    asked = body.asked
    if body.name and body.download:
        wanted = require_hub_name(body.name)
    elif body.name:
        wanted, asked = await _model_to_share(request, body.name)
    elif asked:
        _require_uncreated(resolve(asked, await registry_of(request).shareable(), Match.FULL))

    async def report(lines: ProgressLines) -> None:
        while True:
            await trio.sleep(_PROGRESS_S)
            if (status := commands.status()) is not None:
                await lines.send_line(status)

    async def switch(lines: ProgressLines) -> None:
        async with watching(request), open_service_nursery() as nursery:
            nursery.start_soon(report, lines)
            name, switched = await commands.use(wanted, forced=body.force, may_sleep=body.may_sleep, asked=asked)
        await lines.send_line({"done": True, "model": name, "switched": switched}, more=False)

    return progress_response(switch)


async def _model_to_share(request: Request, name: str) -> tuple[Path | ModelRef, str]:
    """Return what `SwitchCommands.use` needs for a name, and the full name. Raises `RequestError`."""
    found = resolve(name, await registry_of(request).shareable(), loosest_for_command(name))
    if found is None:
        raise RequestError(f"this mesh has not served a model named {name!r}", http_status=404)
    _require_uncreated(found)
    if found.place == "member":
        node = next((one.node for one in registry_of(request).status() if one.name == found.name), "another node")
        what = f"{name} is on {node}: run `meshmoe model use NAME` there, or first `meshmoe pull NAME` here"
        raise RequestError(what, code="model_on_peer", http_status=409)
    known = request.app.state.service.switcher.files.history.of_digest(found.digest)
    return found.path if known is None else known.ref, found.name


def _require_uncreated(found: Copy | None) -> None:
    if found is not None and found.created is not None:
        raise RequestError(why_not_shared(found.name, found.path), http_status=409)


def _keeper(request: Request) -> AdmissionDriver:
    keeper: AdmissionDriver = request.app.state.service.keeper()
    return keeper


async def _body[Body](request: Request, kind: type[Body]) -> Body:
    try:
        return parse_json(await request.body() or b"{}", kind)
    except msgspec.MsgspecError as error:
        raise RequestError(f"the body is not valid: {error}") from None


_WINDOW_TOKENS_MAX = 512


async def mesh_trace(request: Request) -> Response:
    """Answer ``GET /mesh/trace`` with the experts that this node's recent requests used, for ``meshmoe plan``.

    The body is a numpy archive of one array, ``[windows, tokens, layers, top_k]``. The query parameter ``window`` sets
    the number of tokens per window.
    """
    service: Node = request.app.state.service
    text = request.query_params.get("window", "64")
    if not text.isdigit() or not 2 <= int(text) <= _WINDOW_TOKENS_MAX:
        raise RequestError(f"window is from 2 to {_WINDOW_TOKENS_MAX} tokens, not {text[:20]!r}", param="window")
    sets = service.routing(int(text))
    if len(sets) < 2:
        raise RequestError(f"this node has not generated two windows of {text} tokens yet: send it some requests first")
    buffer = io.BytesIO()
    np.savez_compressed(buffer, allow_pickle=False, **{service.status().node: sets})
    return Response(buffer.getvalue(), media_type="application/octet-stream")


async def mesh_events(request: Request) -> ASGIApp:
    """Answer ``GET /mesh/events`` with server-sent events: the full status first, then the changes every second.

    The stream ends when the client disconnects or the node stops, and with an ``error`` event if its key is revoked.
    """

    async def tell(scope: Scope, receive: Receive, send: Send) -> None:
        pieces = StreamedResponse(send, Dialect.media_type)
        feed: StatusFeed = request.app.state.feed
        last = b""
        try:
            with feed.watching() as watcher, suppress(NotReadyError):
                async with watching(request):
                    while True:
                        await pieces.send(await watcher.next())
        except RequestError as error:
            if not pieces.started:
                raise
            last = encode_event(error_answer(error), "error")
        await pieces.send(last, more=False)

    return tell


async def mesh_status(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/status``."""
    feed: StatusFeed = request.app.state.feed
    return JsonResponse(await feed.next_status())


async def mesh_history(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/history``."""
    return JsonResponse(list(request.app.state.service.history()))


INTERVAL_S = 1.0
SHARED_S = 0.1
"""The minimum time between building two statuses, however many clients ask."""

WATCHERS_MAX = 256


class Watcher:
    """A subscriber to the status feed, with a queue of one event."""

    def __init__(self) -> None:
        self._pending: bytes | None = None
        self._arrived = trio.Event()

    def put(self, patch: bytes, whole: bytes) -> None:
        """Queue ``patch``, or the full status ``whole`` if the watcher has not yet fetched the previous event."""
        self._pending = patch if self._pending is None else whole
        self._arrived.set()

    async def next(self) -> bytes:
        """Wait for the next event."""
        await self._arrived.wait()
        self._arrived = trio.Event()
        event = self._pending
        self._pending = None
        assert event is not None
        return event


class StatusFeed:
    """Publishes a node's status to all watchers once per second.

    Building and encoding a status takes a millisecond on the event loop, so it is done once and all watchers get the
    same bytes. After the first full status they get patches, which have only the changed fields: objects are patched
    recursively and lists are replaced. This is RFC 7386, except that null is a value, since a status never loses a
    field. A slow watcher misses some patches and then gets a full status, so it never has more than one event queued.
    """

    def __init__(self, service: Node) -> None:
        self._service = service
        self._watchers: set[Watcher] = set()
        self._someone = trio.Event()
        self._status: NodeStatus | None = None
        self._due_s = 0.0
        self._shown: Any = None
        self._samples_end_s = 0.0

    def status(self) -> NodeStatus:
        """Return the status, at most `SHARED_S` old."""
        now_s = trio.current_time()
        if self._status is None or now_s >= self._due_s:
            self._status = with_findings(self._service.status())
            self._due_s = now_s + SHARED_S
        return self._status

    async def next_status(self) -> NodeStatus:
        """Return a status built after this call, so it reflects the caller's actions. Waits at most `SHARED_S`."""
        await trio.sleep_until(self._due_s)
        return self.status()

    @contextmanager
    def watching(self) -> Iterator[Watcher]:
        """Subscribe to the feed. The first event is a full status.

        Raises:
            OverloadedError: There are too many watchers.
        """
        if len(self._watchers) >= WATCHERS_MAX:
            raise OverloadedError(f"this node already has {WATCHERS_MAX} watchers: poll GET /mesh/status instead")
        watcher = Watcher()
        if not self._watchers:
            self._shown = msgspec.to_builtins(self.status())
            self._someone.set()
        # Start from the status that the others received last, so that the next patch applies to everybody.
        whole = encode_event(self._shown, "status")
        watcher.put(whole, whole)
        self._watchers.add(watcher)
        try:
            yield watcher
        finally:
            self._watchers.discard(watcher)
            if not self._watchers:
                self._someone = trio.Event()

    async def run(self) -> None:
        """Publish statuses whenever there are watchers, until cancelled."""
        while True:
            await self._someone.wait()
            await trio.sleep(INTERVAL_S)
            if self._watchers:
                self._tell()

    def _tell(self) -> None:
        now = msgspec.to_builtins(self.status())
        patch = encode_event(merge_patch(self._shown, now), "patch")
        self._shown = now
        samples = self._new_samples()
        is_any_behind = any(watcher._pending is not None for watcher in self._watchers)
        whole = encode_event(now, "status") if is_any_behind else b""
        for watcher in self._watchers:
            watcher.put(samples + patch, whole)

    def _new_samples(self) -> bytes:
        history = self._service.history()
        if not history or history[-1].at_s <= self._samples_end_s:
            return b""
        self._samples_end_s = history[-1].at_s
        return encode_event(history[-1], "sample")


def merge_patch(before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of ``after`` that are missing or different in ``before``; see `StatusFeed`."""
    patch: dict[str, Any] = {}
    for name, value in after.items():
        known = before.get(name)
        if isinstance(value, dict) and isinstance(known, dict):
            if inner := merge_patch(known, value):
                patch[name] = inner
        elif name not in before or known != value:
            patch[name] = value
    return patch
