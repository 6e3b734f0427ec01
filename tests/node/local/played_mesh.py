"""Meshes of nodes with the real registry, table, ranking, dispatch and failover, in virtual time.

Only the models, the disks and the wires are played. A model's answer names everything that would change a real one:
its revision, its machine's arithmetic, and the number of tokens that its context allows.
"""

from __future__ import annotations

import json
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import trio
import trio.testing

from meshmoe.api.callers import CALLER_KEY, OWNER
from meshmoe.api.errors import JsonResponse, error_response
from meshmoe.api.http.dispatch import model_route, serve_forwarded
from meshmoe.api.models import use_model
from meshmoe.api.request_queue import RequestQueue
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.chat.errors import context_exceeded
from meshmoe.core.errors import CheckpointError, MeshmoeError, PeerError, RequestError
from meshmoe.mesh.gossip.roster import Roster
from meshmoe.node.local import registry, spreading
from meshmoe.node.local.catalog import CatalogEntry, Weights
from meshmoe.node.serving.account import Usage
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.node.table import driver, runner
from tests.api.stand_in import StandInRegistry

PATH = "/v1/completions"
MODEL_BYTES = 100
WHOLE_CONTEXT = 20_000
TOKEN_S = 0.01


@dataclass(frozen=True)
class Machine:
    """A machine whose ``models`` are pairs of a name and a revision. ``memory`` counts the models that fit at once."""

    models: tuple[tuple[str, str], ...] = ()
    memory: int = 2
    context_tokens: int = WHOLE_CONTEXT
    arithmetic: str = "x86"
    speed: int = 1
    is_damaged: bool = False
    is_reachable: bool = True
    refuses: bool = False


class PlayedNode:
    """The `Host` of a registry, with a route that generates."""

    phase = "serving"
    model_source = None

    def __init__(self, mesh, name, machine):
        self.name = name
        self.machine = machine
        self.life = trio.CancelScope()
        self.answered = 0
        self._mesh = mesh
        self.settings = SimpleNamespace(
            node=name,
            machine=machine,
            local_memory_bytes=max(1, machine.memory * MODEL_BYTES),
            keep_alive_s=300.0,
            shared_keep_alive_s=None,
            images_from=(),
            state_dir=mesh.directory / name,
        )
        self.settings.state_dir.mkdir(exist_ok=True)
        self.worker = _worker(machine.speed)
        self.view = SimpleNamespace(node=name, generation=1, suspect=False, models=(), absent=None, info=_INFO)
        self.view.reach = None
        self.view.stored = None
        self.view.takes_requests = True
        self.roster = mesh.rosters.setdefault(name, Roster(name))
        peers = SimpleNamespace(node=name, roster=self.roster, rtt_s=lambda _: 0.001, rate_bytes_per_s=lambda _: 1e9)
        peers.serving = lambda: {node: view for node, view in mesh.views.items() if node != name}
        gossip = SimpleNamespace(view=SimpleNamespace(nodes=mesh.views), publish=self._publish)
        self.network = SimpleNamespace(peers=peers, gossip=gossip, roster=SimpleNamespace(observe=mesh.observe))
        service = SimpleNamespace(model_name="shared", model_aliases=(), defaults=RequestDefaults())
        self.models = StandInRegistry(self, service)
        self.models.forwarding = self
        self.models.handler = lambda *request: serve_forwarded(self.app, *request)
        state = SimpleNamespace(models=self.models, service=service, stopping=trio.Event())
        state.usage = UsageBook()
        state.request_queue = RequestQueue()
        self.app = SimpleNamespace(state=state, routes=[model_route(PATH, self._generate)])

    async def run(self, task_status):
        with self.life:
            await self.models.run(task_status=task_status)

    def _publish(self, announced):
        self.view.models = announced.models
        self._mesh.observe()

    async def _generate(self, request):
        body = json.loads(await request.body())
        if self.machine.refuses:
            raise RequestError("this version does not know one of the fields")
        model = await use_model(request)
        if len(body["prompt"]) >= model.context_tokens:
            raise context_exceeded("prompt", model.context_tokens, "and the prompt is longer")
        tokens = min(body["max_tokens"], model.context_tokens - len(body["prompt"]))
        await trio.sleep(tokens * TOKEN_S / self.machine.speed)
        self.answered += 1
        return JsonResponse([model.name, model.revision, self.machine.arithmetic, tokens])

    @asynccontextmanager
    async def request(self, peer, head, body):
        """Play `Forwarding.request`."""
        other = self._mesh.nodes.get(peer)
        if other is None or not other.machine.is_reachable:
            await trio.sleep(20)
            raise PeerError(f"{peer} did not answer")
        sending, receiving = trio.open_memory_channel(2)
        await other.models._serve_peer(head, body, sending.send)
        yield receiving.receive

    async def ask(self, model, prompt_tokens=10, max_tokens=100):
        """Return the status and the body of the response to a client of this node."""
        sent = []

        async def receive():
            body = {"model": model, "prompt": "a" * prompt_tokens, "max_tokens": max_tokens}
            return {"type": "http.request", "body": json.dumps(body).encode()}

        async def send(message):
            sent.append(message)

        scope = {"type": "http", "path": PATH, "headers": [], "query_string": b"", "app": self.app}
        scope[CALLER_KEY] = OWNER
        scope["state"] = {"connection": SimpleNamespace(gone=trio.Event(), is_tcp=True)}
        try:
            await self.app.routes[0].endpoint(scope, receive, send)
        except MeshmoeError as error:
            await error_response(error, PATH)(scope, receive, send)
        return sent[0]["status"], json.loads(b"".join(message["body"] for message in sent[1:]))


class PlayedMesh:
    """The running nodes. Each keeps its roster and its state directory while it is off."""

    def __init__(self, directory, nursery):
        self.directory = directory
        self.nodes = {}
        self.views = {}
        self.rosters = {}
        self._nursery = nursery

    def observe(self):
        for node in self.nodes.values():
            node.roster.observe(self.views, 0.0)

    async def start(self, name, machine):
        node = self.nodes[name] = PlayedNode(self, name, machine)
        self.views[name] = node.view
        await self._nursery.start(node.run)
        await trio.sleep(1)
        return node

    async def stop(self, name):
        await trio.sleep(1)
        self.nodes.pop(name).life.cancel()
        del self.views[name]
        await trio.sleep(1)


def play(directory, scenario):
    """Return the result of ``await scenario(mesh)``."""

    async def main():
        async with trio.open_nursery() as nursery:
            result = await scenario(PlayedMesh(directory, nursery))
            nursery.cancel_scope.cancel()
        return result

    with _played_machines():
        return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


_INFO = SimpleNamespace(
    state="serving", endpoints=SimpleNamespace(address=str), model_digest=None, capacity_bytes=0, stores_model=True
)


def _worker(speed):
    rate = speed * MODEL_BYTES / TOKEN_S
    backend = SimpleNamespace(gpu=None, blocks=SimpleNamespace(free_bytes=0))
    return SimpleNamespace(
        engine=SimpleNamespace(backend=backend, is_computing=bool, model=SimpleNamespace(native=True)),
        pool=SimpleNamespace(free_bytes=0),
        rates=SimpleNamespace(read_bytes_per_s=rate, expert_rows_per_s=rate, slowdown=1.0),
        placement=SimpleNamespace(model=SimpleNamespace(mean_expert_bytes=1)),
    )


def _catalog_of(settings):
    models = settings.machine.models
    files = [Weights(name, Path(revision), "generate", MODEL_BYTES, 0, name) for name, revision in models]
    entries = {one.name: CatalogEntry("served", one.name, one.path, weights=one, stamp="0" * 16) for one in files}
    return SimpleNamespace(scan=lambda: entries)


def _revision_of(entry, settings):
    return "garbage" if settings.machine.is_damaged else entry.path.name


class _Model(SimpleNamespace):
    is_hashed = True

    def limited_to(self, context_tokens):
        return _Model(**{**vars(self), "context_tokens": context_tokens})

    @property
    def context_is_limited(self):
        return self.context_tokens < WHOLE_CONTEXT


@asynccontextmanager
async def _open_model(runner, settings):
    entry = runner.key
    machine = settings.machine
    await runner.reserve(MODEL_BYTES)
    await trio.sleep(2)
    if machine.is_damaged:
        raise CheckpointError("its file is cut short")
    runner.account.track("weights", lambda: Usage(MODEL_BYTES))
    yield _Model(
        name=entry.name,
        model_name=entry.name,
        revision=entry.path.name,
        context_tokens=machine.context_tokens,
        engine=_worker(machine.speed).engine,
    )


async def _no_card(*_):
    raise CheckpointError("a played model has no tokenizer")


async def _without_thread(function, *arguments, **_):
    await trio.lowlevel.checkpoint()
    return function(*arguments)


@contextmanager
def _played_machines():
    with (
        patch.object(trio.to_thread, "run_sync", _without_thread),
        patch.object(registry.Catalog, "of_node", _catalog_of),
        patch.object(registry, "open_local_model", _open_model),
        patch.object(registry.ModelRegistry, "read_card", _no_card),
        patch.object(spreading, "revision_of", _revision_of),
        patch.object(spreading, "identity_of", lambda _, s, is_native, revision: f"{revision} {s.machine.arithmetic}"),
        patch.object(runner, "free_memory", lambda _: None),
        patch.object(driver, "memory", lambda: SimpleNamespace(available_bytes=1 << 40)),
    ):
        yield
