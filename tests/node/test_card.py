"""A mesh of a box with a card, emulated here, and one without."""

from __future__ import annotations

import math
import shutil
from types import SimpleNamespace

import msgspec
import pytest
import torch
import trio

from meshmoe.engine.card_engine import CardResidents
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, TokenEvent
from meshmoe.engine.model import load_moe_model
from meshmoe.lab.emulated_card import EmulatedCard
from meshmoe.lab.tiny_models import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node import expert_times
from meshmoe.transport.messages import LayerRange
from tests.engine.support import pool_of
from tests.node.support import GREEDY, open_test_mesh, written, written_alone
from tests.remote.test_pipelines import run_pipelines

PROMPT = (5, 17, 40, 8, 91, 23)
BEGUN = 5

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")


@pytest.fixture(autouse=True)
def short_warm_up(monkeypatch):
    """An emulated card takes long for each row."""
    monkeypatch.setattr("meshmoe.node.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.card_engine.CARD_ROWS_MAX", 256)


def test_a_text_begun_on_a_card_goes_on_without_one(tmp_path):
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            card = await mesh.add("card", directory, 1.0, device=EmulatedCard(), kv_cache_bytes=16 << 20)
            plain = await mesh.add("plain", directory, 1.0)
            await mesh.settle()
            assert isinstance(card.worker.engine.backend.residents, CardResidents)
            begun = []
            async with card.generate(GenerationRequest(prompt_ids=PROMPT, sampling=GREEDY)) as events:
                async for event in events:
                    begun.append((event.token_id, event.logprob))
                    if len(begun) == BEGUN:
                        break
                card.stop()
            ids = tuple(token for token, _ in begun)
            return begun + await written(plain, PROMPT + ids, GREEDY)

    text = trio.run(main)
    (alone,) = trio.run(written_alone, directory, [PROMPT], [GREEDY])
    assert text[: GREEDY.max_tokens] == alone


def test_a_node_serves_once_its_card_is_ready(tmp_path):
    """With all experts there, and all kernels that texts need."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    device = EmulatedCard()
    compiled, compile_kernels = list[str](), device.kernels
    device.kernels = lambda names, source: compiled.append(source) or compile_kernels(names, source)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("card", directory, 1.0, device=device, kv_cache_bytes=16 << 20)
            reasons = set()
            while not (status := node.status().serving).ready:
                reasons.add(status.reason)
                await trio.sleep(0.001)
            assert "node card is preparing its card: try again in a moment" in reasons
            assert node.status().card.experts == len(node.worker.model.experts)
            known = list(compiled)
            await written(node, PROMPT, GREEDY)
            assert compiled == known

    trio.run(main)


def test_a_node_goes_on_whose_card_fails_while_it_is_idle(tmp_path, monkeypatch):
    """News of the mesh have it look at its card outside any pass."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    device = EmulatedCard()
    monkeypatch.setattr("meshmoe.engine.card_engine.LOOK_S", 0.0)
    monkeypatch.setattr(expert_times, "AGAIN_S", (math.inf,))  # a timed pass would find the failure first

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("card", directory, 1.0, device=device, kv_cache_bytes=16 << 20)
            await mesh.settle()
            expected = await written(node, PROMPT, GREEDY)
            device.fail()
            await mesh.add("plain", directory, 1.0)
            with trio.fail_after(60):
                while node.status().card is not None:
                    await trio.sleep(0.01)
            assert await written(node, PROMPT, GREEDY) == expected

    trio.run(main)


def test_a_box_whose_card_fails_while_it_is_timed_is_timed_anew(tmp_path, monkeypatch):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path))
    card = EmulatedCard()
    model = load_moe_model(checkpoint, device=card)
    monkeypatch.setattr(expert_times, "AGAIN_S", (0.0, 0.0, 0.0))
    monkeypatch.setattr(expert_times, "PAUSE_S", 0.0)
    timed, runs = expert_times._compute_run, []

    def failing(*arguments):
        runs.append(engine_is_on_a_card := arguments[1].backend.card is not None)
        if engine_is_on_a_card and len(runs) > expert_times.MOMENTS:
            card.fail()
        return timed(*arguments)

    monkeypatch.setattr(expert_times, "_compute_run", failing)
    peers = SimpleNamespace(view=SimpleNamespace(holder_map=dict), nearest_first=list, node="alone")

    async def main():
        async with open_engine(model, pool_of(checkpoint, model, model.experts)) as engine:
            return [times async for times in expert_times.measurements(engine, peers, None)]

    found = trio.run(main)
    assert [math.isinf(times.card_byte_s) for times in found] == [False, True, True, True]
    assert len(runs) == expert_times.MOMENTS + 1 + 3 * expert_times.MOMENTS


def test_a_chain_of_cards(tmp_path):
    """Each card computes one layer; steps pass from card to card without Python, whichever end is asked."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model", dtype=torch.bfloat16)
    long = msgspec.structs.replace(GREEDY, max_tokens=40)

    async def main():
        (alone,) = await written_alone(directory, [PROMPT], [long])
        cards = {f"card-{at}": EmulatedCard(number=at) for at in range(3)}
        ranges = tuple(LayerRange(name, at, at + 1) for at, name in enumerate(cards))
        async with open_test_mesh(tmp_path) as mesh:
            for name, card in cards.items():
                await mesh.add(name, directory, 1.0, device=card, kv_cache_bytes=16 << 20)
            await mesh.settle()
            with trio.fail_after(60):
                while any(len(node.worker.engine.backend.relay.reached) < 2 for node in mesh.nodes):
                    await trio.sleep(0.05)
            for home, pipeline in ((mesh.nodes[0], ranges[1:]), (mesh.nodes[2], ranges[:2])):
                run_pipelines(home, (pipeline,))
                before = cards["card-1"].count("launches")
                assert await written(home, PROMPT, long) == alone
                assert cards["card-1"].count("launches") - before >= home.worker.client.pipeline_calls["relayed"] > 0

    trio.run(main)


@pytest.mark.parametrize("what", ["the card fails", "its node dies"])
def test_layers_computed_on_a_peers_card(what, tmp_path):
    """A text whose layers have been computed there goes on when that ends."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model", dtype=torch.float32)

    async def main():
        device = EmulatedCard()
        async with open_test_mesh(tmp_path) as mesh:
            plain = await mesh.add("plain", directory, 1.0)
            card = await mesh.add("card", directory, 1.0, device=device, kv_cache_bytes=16 << 20)
            await mesh.settle()
            assert card.status().card.name == device.name
            run_pipelines(plain, ((LayerRange("card", 0, plain.worker.model.config.num_hidden_layers),),))
            text = []
            async with plain.generate(GenerationRequest(prompt_ids=PROMPT, sampling=GREEDY)) as events:
                async for event in events:
                    if not isinstance(event, TokenEvent):
                        break
                    text.append((event.token_id, event.logprob))
                    if len(text) == BEGUN and what == "the card fails":
                        device.fail()
                    elif len(text) == BEGUN:
                        card.stop()
            assert plain.worker.client.pipeline_calls["answered"] >= BEGUN
            assert await written(plain, PROMPT, GREEDY) == text  # the first may have ended before it was heard
            assert what != "the card fails" or card.status().card is None
            return text

    (alone,) = trio.run(written_alone, directory, [PROMPT], [GREEDY])
    assert trio.run(main) == alone
