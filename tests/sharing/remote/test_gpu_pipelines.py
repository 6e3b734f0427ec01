"""Counts what a token costs in pipelines of whole nodes with emulated GPUs. No figure depends on the machine's speed.

``tests/engine/backends/native/offload/test_missing.py`` counts the same for remote expert calls.
"""

import shutil
from collections import Counter
from itertools import count
from statistics import median

import msgspec
import pytest
import torch
import trio

from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.native.backend import NativeBatch
from meshmoe.engine.backends.native.gpu_division import divide
from meshmoe.engine.backends.native.offload.gpu_layers import GpuLayers
from meshmoe.engine.draft_loading import draft_warning
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.emulated_gpu.device import EmulatedGpu
from tests.model.mtp_layers import make_assistant
from tests.node.support import SEEDED, open_test_mesh, written, written_alone
from tests.sharing.remote.kv.support import ask, until
from tests.sharing.remote.pipelines import fix_routes, in_chunks_of, run_pipelines

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")

SAMPLING = msgspec.structs.replace(SEEDED, logprobs=None, top_k=40, presence_penalty=0.3)
PROMPT = (5, 40, 41)
LAYERS = 3


@pytest.fixture(autouse=True)
def short_warm_up(monkeypatch):
    """An emulated GPU takes long for each row."""
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", 256)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_tiny_checkpoint("qwen3_moe", tmp_path_factory.mktemp("model"), dtype=torch.bfloat16)


def of_length(tokens):
    return msgspec.structs.replace(SAMPLING, max_tokens=tokens)


class Pipeline:
    """A home node with the first layer, and peers with the others. Every node holds all experts in RAM."""

    def __init__(self, mesh, model):
        self.mesh = mesh
        self.model = model
        self.gpus = {}
        self._numbers = count()

    async def start(self, gpus_by_node, cuts=(1, LAYERS), **settings):
        settings = {"kv_cache_bytes": 16 << 20, "drafts": OFF, **settings}
        for name, gpus in gpus_by_node.items():
            self.gpus[name] = [EmulatedGpu(number=next(self._numbers)) for _ in range(gpus)]
            for gpu in self.gpus[name]:
                gpu.offer_graphs()
            await self.mesh.add(name, self.model, 1.0, device=self.gpus[name] or "cpu", **settings)
        await self.mesh.settle()
        self.home, *self.peers = self.mesh.nodes
        names = list(gpus_by_node)
        self.route = (tuple(map(LayerRange, names[1:], cuts, cuts[1:])),)
        for node, begin, end in zip(self.mesh.nodes, (0, *cuts), cuts, strict=False):
            run_pipelines(node, self.route if node is self.home else ())
            fix_routes(node, gpu_shares=tuple(float(begin <= at < end) for at in range(cuts[-1])), home_heads=())
        for node in self.mesh.nodes:
            await until(lambda node=node: len(node.worker.engine.backend.relay.reached) == len(names) - 1)

    def counts(self):
        found = Counter()
        for node, (name, gpus) in zip(self.mesh.nodes, self.gpus.items(), strict=True):
            found[name, "steps through Python"] = node.worker.engine._layer_server.decode_steps
            for gpu in gpus:
                found[name, "waits"] += gpu.count("waits") + gpu.count("event_waits")
                found[name, "copies"] += gpu.count("copies")
                found[name, "launches outside graphs"] += gpu.count("launches") - gpu.count("replayed")
        return found

    async def cost(self, work):
        before = self.counts()
        await work()
        after = self.counts()
        return {key: after[key] - before[key] for key in after}

    async def per_token(self):
        """Return what a further token within a KV block costs. The median leaves out what a node does when idle."""
        (expected,) = await written_alone(self.model, [PROMPT], [of_length(24)])
        assert await written(self.home, PROMPT, of_length(24)) == expected
        runs = []
        for _ in range(3):
            short = await self.cost(lambda: written(self.home, PROMPT, of_length(4)))
            long = await self.cost(lambda: written(self.home, PROMPT, of_length(24)))
            runs.append({key: (long[key] - short[key]) / 20 for key in long})
        return {key: round(median(run[key] for run in runs)) for key in runs[0]}


def run(tmp_path, model, case):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            with trio.fail_after(600):
                await case(Pipeline(mesh, model))

    trio.run(main)


def limit_vram(monkeypatch, layers):
    """Leave each GPU room for so many layers' experts."""
    monkeypatch.setattr(
        GpuLayers, "_expert_room_bytes", lambda own: int(layers * max(own._sizes.experts) * 1.05) if own._sizes else 0
    )


@pytest.mark.parametrize(
    ("vram_layers", "nodes"),
    [
        pytest.param(None, "ab", id="all on the GPUs", marks=pytest.mark.slow),
        pytest.param(2, "ab", id="second copies in RAM"),
        pytest.param(1, "abc", id="three nodes", marks=pytest.mark.slow),
    ],
)
def test_each_gpu_is_waited_for_once_per_token(tmp_path, model, monkeypatch, vram_layers, nodes):
    if vram_layers:
        limit_vram(monkeypatch, vram_layers)

    async def case(pipeline):
        await pipeline.start(dict.fromkeys(nodes, 1), cuts=(1, 2, 3) if len(nodes) == 3 else (1, 3))
        costs = await pipeline.per_token()
        for name in nodes:
            expected = {"waits": 1, "copies": 0, "steps through Python": 0}
            expected["launches outside graphs"] = 3 if name == nodes[-1] else 2
            assert {what: costs[name, what] for what in expected} == expected, name

    run(tmp_path, model, case)


@pytest.mark.slow
def test_a_peer_that_offloads_relays_its_steps_and_its_cache_follows_them(tmp_path, model, monkeypatch):
    limit_vram(monkeypatch, 1)

    async def case(pipeline):
        await pipeline.start({"a": 1, "b": 1})
        residents = pipeline.peers[0].worker.engine.backend.residents
        followed = []
        follow = residents.gpus[0].experts.follow
        residents.gpus[0].experts.follow = lambda policy: followed.append(follow(policy))
        costs = await pipeline.per_token()
        assert residents.offloads and 0 < residents.served_share < 1
        assert (costs["b", "steps through Python"], costs["a", "waits"]) == (0, 1)
        assert len(followed) >= pipeline.home.worker.client.pipeline_calls["relayed"] / 2 > 40

    run(tmp_path, model, case)


@pytest.mark.slow
def test_a_peer_with_two_gpus_relays_its_steps(tmp_path, model, monkeypatch):
    async def case(pipeline):
        await pipeline.start({"a": 0, "b": 2}, cuts=(0, LAYERS))
        assert len(pipeline.peers[0].worker.engine.backend.residents.gpus) == 2
        costs = await pipeline.per_token()
        assert (costs["b", "steps through Python"], costs["b", "waits"]) == (0, 2)

    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.divide", in_equal_parts)
    run(tmp_path, model, case)


def in_equal_parts(devices, *inputs):
    """One GPU would hold a tiny model, so that the other would be left out."""
    whole = divide(devices[:1], *inputs)
    (share,) = whole.gpus
    parts = zip(devices, (range(2), range(2, LAYERS)), strict=True)
    return whole._replace(gpus=[share._replace(device=device, layers=layers) for device, layers in parts])


@pytest.mark.slow
def test_eight_responses_share_the_waits_and_no_logits_leave_the_gpu(tmp_path, model, monkeypatch):
    prompts = [(5 + at, 40, 41) for at in range(8)]

    async def case(pipeline):
        expected = await written_alone(model, prompts, [of_length(24)])
        await pipeline.start({"a": 1, "b": 1})
        monkeypatch.setattr(NativeBatch, "logits", None)
        found = {}

        async def respond(prompt):
            found[prompt] = await written(pipeline.home, prompt, of_length(24))

        async def burst():
            async with trio.open_nursery() as nursery:
                for prompt in prompts:
                    nursery.start_soon(respond, prompt)

        await burst()
        calls = pipeline.home.worker.client.pipeline_calls
        before = calls.copy()
        costs = await pipeline.cost(burst)
        steps = calls["sent"] - before["sent"]
        assert [found[prompt] for prompt in prompts] == expected
        assert steps < 8 * 24 * 0.6 and calls["relayed"] - before["relayed"] > 0.7 * steps
        # A step with more rows than any before it enlarges the buffers, and waits for each.
        assert max(costs["a", "waits"], costs["b", "waits"]) < 2 * steps

    run(tmp_path, model, case)


@pytest.mark.slow
def test_a_chunk_takes_one_wait_on_each_gpu_and_only_a_token_returns(tmp_path, model, monkeypatch):
    prompts = [tuple(range(first, first + 192)) for first in (3, 4, 5, 6)]
    returned = []
    put = NativeBatch._put

    async def case(pipeline):
        expected = await written_alone(model, prompts, [of_length(1)])
        await pipeline.start({"a": 1, "b": 1})
        fix_routes(pipeline.home, costs={pipeline.route: in_chunks_of(64, pipeline.route)})
        assert await written(pipeline.home, prompts[0], of_length(1)) == expected[0]
        backend = pipeline.home.worker.engine.backend

        def counted(batch, hidden, rows):
            returned.extend(hidden if batch._engine is backend else ())
            put(batch, hidden, rows)

        monkeypatch.setattr(NativeBatch, "_put", counted)
        waits = []
        for prompt, tokens in zip(prompts[1:], expected[1:], strict=True):
            before = pipeline.counts()
            assert await written(pipeline.home, prompt, of_length(1)) == tokens
            costs = pipeline.counts() - before
            waits.append((costs["a", "waits"], costs["b", "waits"]))
        assert min(waits, key=sum) == (3, 3), "a buffer that grows adds a wait now and then"
        assert not returned

    run(tmp_path, model, case)


@pytest.mark.parametrize("gpus", [0, pytest.param(1, marks=pytest.mark.slow)], ids=["CPU", "GPU"])
def test_gemmas_assistant_drafts_on_the_last_node_as_it_would_at_home(tmp_path, gpus):
    model = make_tiny_checkpoint("gemma4_text", tmp_path / "model", seed=5, dtype=torch.bfloat16)
    config = Checkpoint.open(model).config
    make_assistant(config, tmp_path / "assistant")
    sampling = msgspec.structs.replace(of_length(24), temperature=3.0, top_k=0, presence_penalty=0.0)

    async def case(pipeline):
        (expected,) = await written_alone(model, [PROMPT], [sampling])
        settings = {"draft_model": tmp_path / "assistant", "drafts": parse_draft_mode("2")}
        await pipeline.start({"a": gpus, "b": gpus}, cuts=(1, config.num_hidden_layers), **settings)
        home = pipeline.home
        in_pipeline = await ask(home, PROMPT, sampling)
        assert home.worker.client.pipeline_calls["relayed"] > 0
        assert not pipeline.peers[0].worker.engine.backend.relay._table.refused
        assert "assistant" not in draft_warning(home.worker.engine.backend, home.worker.model)
        run_pipelines(home, ())
        at_home = await ask(home, PROMPT, sampling)
        assert in_pipeline.tokens == at_home.tokens == expected
        assert in_pipeline.stats.drafted_tokens == at_home.stats.drafted_tokens > 8
        assert in_pipeline.stats.accepted_tokens == at_home.stats.accepted_tokens > 0

        run_pipelines(home, pipeline.route)
        pipeline.peers[0].worker.engine.backend.mtp = None
        assert (await ask(home, PROMPT, sampling)).tokens == expected
        warning = draft_warning(home.worker.engine.backend, home.worker.model)
        assert "assistant is off: on b, the node has not loaded it" in warning

    run(tmp_path, model, case)


@pytest.mark.slow
@pytest.mark.parametrize("gpus", [{"a": 1, "b": 0}, {"a": 0, "b": 1}, {"a": 1, "b": 1}], ids=str)
def test_the_tokens_stay_when_the_node_that_samples_is_lost(tmp_path, model, gpus):
    sampling = msgspec.structs.replace(of_length(80), drafts=parse_draft_mode("lookup"))

    async def case(pipeline):
        (expected,) = await written_alone(model, [PROMPT], [sampling])
        await pipeline.start(gpus)
        found = await ask(pipeline.home, PROMPT, sampling, lambda: pipeline.mesh.remove(pipeline.peers[0]))
        assert found.tokens == expected
        assert pipeline.home.worker.client.pipeline_calls["relayed"] > 0 < found.stats.retries

    run(tmp_path, model, case)
