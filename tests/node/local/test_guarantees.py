"""Failover, cancellation, stopping and power cuts, for the mesh's model, a local chat model and an embedding model.

The client asks ``desk``, which cannot compute the model by itself. ``attic`` can, and so can ``cellar`` once it runs.
"""

import json
from contextlib import asynccontextmanager

import pytest
import trio

from meshmoe.api.http import vector_queue
from meshmoe.cli.views.status_summary import summary_lines
from meshmoe.encoders.embedding import Embedder
from meshmoe.engine.generation import TokenEvent
from meshmoe.node.local import forwarding
from meshmoe.node.serving.requests import Serving
from meshmoe.transport.messages import ForwardCancel
from tests.encoders.embedding_files.embedding_models import make_model
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, in_trio, install
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow

EVERY_MODEL = pytest.mark.parametrize("model", ["default", "Org/Small", "Org/Vectors"])


class Home:
    """The machines, and a way to hold their requests in the middle.

    Attributes:
        is_holding: Whether a generation waits after its third token, and an embedding before its first.
        held: The number of those that wait.
    """

    def __init__(self, mesh, model, tiny, monkeypatch):
        self.mesh = mesh
        self.model = model
        self._tiny = tiny
        self.is_holding = False
        self.held = 0
        self.received = []
        generate = Serving.generate
        compute = Embedder._compute

        async def slowed(events):
            count = 0
            async for event in events:
                count += isinstance(event, TokenEvent)
                if count == 4:
                    await self._hold()
                yield event

        @asynccontextmanager
        async def generate_slowly(serving, request):
            async with generate(serving, request) as events:
                yield slowed(events)

        async def compute_slowly(*arguments):
            await self._hold()
            return await compute(*arguments)

        monkeypatch.setattr(Serving, "generate", generate_slowly)
        monkeypatch.setattr(Embedder, "_compute", compute_slowly)
        if model != "default":
            source = tiny(seed=1) if model == "Org/Small" else make_model(mesh.directory / "bert")
            install(source, mesh.directory / "models", model)

    async def _hold(self):
        self.held += 1
        try:
            await until(lambda: not self.is_holding)
        finally:
            self.held -= 1

    async def start_desk(self, **changes):
        is_shared = self.model == "default"
        files, share = (None, 0.3) if is_shared else (self._tiny(), 1.0)
        self.desk = await self.mesh.add("desk", files, share, cache_dir=self.mesh.directory / "desk-cache", **changes)
        self.client = await client_of(self.desk, self.mesh)

    async def start_holder(self, name):
        node = await self.mesh.add(name, self._tiny(), 1.0, models_dir=self.mesh.directory / "models")
        await client_of(node, self.mesh)
        return node

    async def knows(self, name):
        """Wait until ``desk`` would use a holder."""
        await self.mesh.settle()
        await until(lambda: self.model == "default" or name in [one.node for one in self.desk.models.status()])

    def request(self, **more):
        if self.model == "Org/Vectors":
            return "/v1/embeddings", {"model": self.model, "input": ["a b", "c"]}
        body = {"model": self.model, "prompt": "Hello", "max_tokens": 200, "ignore_eos": True, "stream": True}
        return "/v1/completions", body | {"temperature": 1, "seed": 5, "meshmoe": {"token_ids": True}, **more}

    async def ask(self, **more):
        """Return the vectors, or each choice's tokens."""
        path, body = self.request(**more)
        lines = []
        async with self.client.stream("POST", path, json=body) as response:
            async for line in response.aiter_lines():
                lines.append(line)
                self.received.append(line)
        assert response.status_code == 200, lines
        if self.model == "Org/Vectors":
            return json.loads(lines[0])["data"]
        *chunks, done = [line.removeprefix("data: ") for line in lines if line.startswith("data: ")]
        assert done == "[DONE]", done
        assert len({json.loads(chunk)["id"] for chunk in chunks}) == 1
        tokens = {}
        for choice in (choice for chunk in chunks for choice in json.loads(chunk)["choices"]):
            tokens.setdefault(choice["index"], []).extend(choice["meshmoe"]["token_ids"])
        return tokens

    @asynccontextmanager
    async def interrupted(self, count=1, **more):
        """Run the block while requests are held in the middle. Yields a list that then receives their answers."""
        answers = []

        async def ask():
            answers.append(await self.ask(**more))

        self.received.clear()
        self.is_holding = True
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(ask)
            await until(lambda: self.held and (self.received or self.model == "Org/Vectors"))
            self.cancel = nursery.cancel_scope.cancel
            yield answers
            self.is_holding = nursery.cancel_scope.cancel_called

    def row(self, name):
        return next(peer for peer in self.desk.status().peers if peer.node == name)


@pytest.fixture
def open_home(model, tiny, tmp_path, monkeypatch):
    @asynccontextmanager
    async def opened():
        async with open_test_mesh(tmp_path) as mesh:
            home = Home(mesh, model, tiny, monkeypatch)
            home.attic = await home.start_holder("attic")
            await home.start_desk()
            await home.knows("attic")
            yield home

    return opened


async def leave(node):
    async with node.leave() as steps:
        async for _ in steps:
            pass


@EVERY_MODEL
@in_trio
async def test_a_response_goes_on_with_the_same_tokens_when_its_machine_fails(open_home, model):
    async with open_home() as home:
        expected = await home.ask()
        async with home.interrupted() as answers:
            await home.start_holder("cellar")
            await home.knows("cellar")
            await home.mesh.remove(home.attic)
        assert answers == [expected]


@pytest.mark.parametrize("model", ["Org/Small"])
@in_trio
async def test_a_stream_without_a_seed_goes_on_at_its_own_node_but_on_no_other_revision(open_home, model, tiny):
    async with open_home() as home:
        install(tiny(seed=2), home.mesh.directory / "other", model)
        other = await home.mesh.add("other", tiny(), 1.0, models_dir=home.mesh.directory / "other")
        await client_of(other, home.mesh)
        await home.mesh.remove(home.desk)
        await home.start_desk(models_dir=home.mesh.directory / "models", local_memory_bytes=1)
        await home.knows("attic")
        await home.knows("other")
        async with home.interrupted(seed=None) as answers:
            home.desk.models.table.machine.bookings.budget_bytes = None  # The memory has become free.
            await home.mesh.remove(home.attic)
        assert len(answers[0][0]) == 200
        assert not other.usage.local_models[model].completion_tokens

        home.desk.models.table.machine.bookings.budget_bytes = 1
        await home.desk.models.table.unload(model)
        await until(lambda: [one.node for one in home.desk.models.status()] == ["desk", "other"])
        path, body = home.request()
        refused = await home.client.post(path, json=body)
        assert refused.status_code == 503
        assert "are missing: raise --local-memory" in refused.json()["error"]["message"]
        assert not other.models.table.counts[model]["loads"]


@pytest.mark.parametrize("model", ["Org/Small"])
@in_trio
async def test_a_stream_with_a_grammar_and_penalties_outlasts_a_switch_of_the_meshs_model(open_home, model, tiny):
    schema = {"type": "array", "items": {"type": "boolean"}, "minItems": 9, "maxItems": 9}
    shape = {"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": schema}}}
    shape |= {"ignore_eos": False, "frequency_penalty": 1}
    async with open_home() as home:
        expected = await home.ask(**shape)
        async with home.interrupted(**shape) as answers:
            before = home.desk.shared.changes
            await home.attic.shared.commands.use(tiny(seed=3))
            await until(lambda: home.desk.shared.changes != before)
        assert answers == [expected]


@EVERY_MODEL
@in_trio
async def test_a_cancellation_arrives_even_if_a_message_is_lost_or_the_clients_node_dies(open_home, model, monkeypatch):
    monkeypatch.setattr(forwarding, "_ABANDONED_S", 3600.0)
    async with open_home() as home:
        cancel = home.attic.models.forwarding._on_cancel
        lost = []
        home.attic.network.messenger.on(ForwardCancel, lambda *call: cancel(*call) if lost else lost.append(call))

        def is_idle():
            engine = home.desk.worker.engine.stats()
            users = [entry.requests for entry in home.attic.models.table.local_entries]
            return not home.held and not any(users) and not engine.active and home.attic.models.forwarding.is_idle

        async with home.interrupted():
            home.cancel()
        await until(is_idle)
        assert bool(lost) == (model != "default")

        home.attic.network.messenger.on(ForwardCancel, lambda *_: None)
        async with home.interrupted():
            home.cancel()
        await home.mesh.remove(home.desk)
        await until(is_idle)


@EVERY_MODEL
@pytest.mark.parametrize("who", ["desk", "attic"])
@in_trio
async def test_a_stopping_node_finishes_what_it_has_accepted(open_home, model, who, monkeypatch):
    monkeypatch.setattr("meshmoe.node.leaving.DRAIN_TIMEOUT_S", 3600.0)
    monkeypatch.setattr(vector_queue, "_RUNNING_MAX", 1 if who == "desk" else 64)
    async with open_home() as home, trio.open_nursery() as nursery:
        if model == "default":  # It takes over the experts.
            await home.start_holder("cellar")
            await home.knows("cellar")
        node = getattr(home, who)
        shape = {"n": 10, "max_tokens": 8}  # The last choices begin when others have ended.
        expected = await home.ask(**shape)
        async with home.interrupted(2, **shape) as answers:
            accepting = home.desk if model == "default" else node
            await until(lambda: len(accepting.models.accepted.tickets) == 2)
            nursery.start_soon(leave, node)
            await until(lambda: node.phase == "leaving")
            if who == "desk" or model != "default":
                path, body = home.request()
                refused = await home.client.post(path, json=body)
                assert (refused.status_code, who in refused.text) == (503, True)
        assert answers == [expected] * 2
        await until(lambda: node.is_stopping)


@EVERY_MODEL
@in_trio
async def test_after_a_power_cut_the_refusal_names_the_machine_that_is_still_off(open_home, model):
    async with open_home() as home:
        expected = await home.ask()
        await until(lambda: home.row("attic").switch_off == ("service" if model == "default" else "models"))
        await until(lambda: "attic" in home.desk.network.peers.roster.records)
        await home.mesh.remove(home.desk)
        await home.mesh.remove(home.attic)

        await home.start_desk()
        path, body = home.request()
        refused = await home.client.post(path, json=body)
        assert refused.status_code == 503
        assert refused.json()["error"]["message"].endswith(": start attic")
        screen = " ".join(" ".join(line.plain for line in summary_lines(home.desk.status(), 80)).split())
        assert ("that no running node has" if model == "default" else f"it has {model}, which no") in screen

        await home.start_holder("attic")
        await home.knows("attic")
        assert await home.ask() == expected
