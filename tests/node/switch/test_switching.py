"""Real nodes switch their mesh's model, in one process."""

from __future__ import annotations

import dataclasses
import gc
import logging
import shutil
import weakref
from pathlib import Path

import pytest
import torch
import trio

from meshmoe.api.prompt.encoder import PromptEncoder
from meshmoe.core.config import Capacity
from meshmoe.core.errors import (
    CapacityError,
    CheckpointError,
    JoinError,
    MeshmoeError,
    NotReadyError,
    RequestError,
    cause,
)
from meshmoe.core.token import parse_peer
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.history import HISTORY_FILE
from meshmoe.memory.division import holdable_bytes
from meshmoe.mesh.switching.machine import DEFAULT
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.node import attachment
from meshmoe.node.node import Node
from meshmoe.node.switch import commands, driver
from meshmoe.state.offers import idle_offer
from meshmoe.state.settings import NodeSettings
from tests.node.support import (
    GREEDY,
    READY_TIMEOUT_S,
    generating,
    make_node,
    open_test_mesh,
    settings,
    written,
    written_alone,
)

PROMPT = (5, 90, 17, 44, 201, 8)


@pytest.fixture(autouse=True)
def _suite_stays_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    """These nodes freeze nothing. Unfreezing the suite's objects would add seconds to each garbage collection."""
    monkeypatch.setattr(gc, "unfreeze", lambda: None)


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """``m1`` and ``m2`` have the same shapes, so that a mix of them would go unnoticed but for its tokens."""
    root = tmp_path_factory.mktemp("models")
    families = {"m1": "qwen3_moe", "m2": "qwen3_moe", "m3": "mixtral"}
    return {name: make_tiny_checkpoint(family, root / name, seed=int(name[1])) for name, family in families.items()}


async def until(condition) -> None:
    with trio.fail_after(READY_TIMEOUT_S):
        while not condition():
            await trio.sleep(0.05)


async def all_serve(nodes, model: Path) -> None:
    """Wait until the nodes serve a model together, and check that they generate what it does on one node."""

    def serves(node: Node) -> bool:
        is_ready = (
            node.shared.model_name == model.name and node.status().serving.ready and not node.worker.coverage.lacking()
        )
        return is_ready and len(node.network.membership.present()) == len(nodes) - 1

    await until(lambda: all(map(serves, nodes)))
    (expected,) = await written_alone(model, [PROMPT], [GREEDY])
    for node in nodes:
        assert await written(node, PROMPT, GREEDY) == expected


async def refusal(node: Node) -> str:
    with pytest.raises((JoinError, BaseExceptionGroup)) as raised, trio.fail_after(READY_TIMEOUT_S):
        await node.run()
    assert isinstance(cause(raised.value), JoinError)
    return str(cause(raised.value))


def test_memory_that_is_reserved_for_local_models_does_not_count_for_the_new_model(tmp_path: Path) -> None:
    model = ModelRef("ab" * 20, "m", "", 1, None, 1, 1, 1, 1)
    plain = NodeSettings(node="a", state_dir=tmp_path, cache_dir=tmp_path, socket_path=tmp_path / "s")
    assert holdable_bytes(idle_offer(plain), model.needs) == 1
    with pytest.raises(CapacityError):
        holdable_bytes(idle_offer(dataclasses.replace(plain, local_memory_bytes=1 << 50)), model.needs)


def test_a_node_reports_no_more_context_than_its_kv_cache_holds(tmp_path: Path, models: dict[str, Path]) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models["m1"], 1.0, kv_cache_bytes=96 << 10)
            await mesh.settle()
            tokens = a.shared.loaded().context_tokens
            assert tokens < a.worker.model.context_length
            assert a.status().model.context_tokens == tokens
            assert len(await written(a, (5,) * (tokens - 1), GREEDY)) == 1
            with pytest.raises(RequestError, match="by at least 1, or give the node a larger --context"):
                PromptEncoder(a.shared.loaded()).check_ids([5] * tokens)

    trio.run(main)


def test_a_mesh_switches_and_frees_the_old_model(tmp_path: Path, models: dict[str, Path]) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models["m1"], 0.6)
            token = a.join_token()
            b = await mesh.add("b", None, 0.6)
            await mesh.settle()
            assert not (tmp_path / "b" / HISTORY_FILE).exists()
            old, key = [weakref.ref(node.worker.model.trunk) for node in (a, b)], b.security.key
            request = GenerationRequest(prompt_ids=PROMPT, sampling=GREEDY)
            async with trio.open_nursery() as nursery, a.models.use(await a.models.select(None)) as running:
                first = await written(running, PROMPT, GREEDY)
                nursery.start_soon(b.shared.commands.use, models["m2"])
                await until(
                    lambda: (
                        b.status().switch
                        and b.status().switch.waiting_for == ["a"]
                        and not b.status().serving.ready
                        and not a.status().serving.ready
                    )
                )
                assert b.status().switch.stage == "draining"
                for late in (a, b):
                    with pytest.raises(NotReadyError, match="switching its model"):
                        late.shared.require_ready()
                assert await written(running, PROMPT, GREEDY) == first, "b still computes for a request that has begun"
            await all_serve([a, b], models["m2"])
            with pytest.raises(NotReadyError):
                running.generate(request)
            del running, late
            gc.collect()
            with trio.fail_after(60):
                while any(ref() is not None for ref in old):  # a worker thread may still be returning from its job
                    await trio.sleep(0.05)
                    gc.collect()
            await until(lambda: a.status().switch.stage == "held")
            assert (b.security.key, a.join_token()) == (key, token)
            assert await a.shared.commands.use(models["m2"]) == ("m2", False)

    trio.run(main)


@pytest.mark.parametrize(
    "insecure",
    [
        pytest.param(False, id="secured", marks=pytest.mark.slow),
        pytest.param(True, id="insecure", marks=pytest.mark.soak),
    ],
)
def test_a_node_that_was_off_follows_despite_its_service_file(
    tmp_path: Path, models: dict[str, Path], caplog: pytest.LogCaptureFixture, insecure: bool
) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models["m1"], 1.0, insecure=insecure)
            b = await mesh.add("b", models["m1"], 0.5, insecure=insecure)
            c = await mesh.add("c", None, 0.5, insecure=insecure)
            await mesh.settle()
            await mesh.remove(b)
            await a.shared.commands.use(models["m3"])
            for _ in range(2):  # first it learns of the switch from its peers, and then from its own disk
                caplog.clear()
                b = await mesh.add("b", models["m1"], 0.5, insecure=insecure)
                await all_serve([a, b, c], models["m3"])
                assert "--model names m1, but this mesh has switched to m3" in caplog.text
                await mesh.remove(b)
            peers = (parse_peer(a.join_token()),)
            told = await refusal(make_node(settings(tmp_path, "b", models["m2"], 0.5, peers=peers, insecure=insecure)))
            assert "`meshmoe model use NAME`" in told and "--new-mesh" in told
            newcomer = make_node(settings(tmp_path, "d", models["m1"], 0.5, peers=peers, insecure=insecure))
            assert "this mesh serves m3" in await refusal(newcomer)

            first = next(known.ref for known in c.switcher.files.history.models if known.ref.name.lower() == "m1")
            await c.shared.commands.use(first)  # c has only a part of it, and no files
            await all_serve([a, c], models["m1"])

    caplog.set_level(logging.INFO)
    trio.run(main)


@pytest.mark.soak
def test_concurrent_switches_end_on_one_model(tmp_path: Path, models: dict[str, Path]) -> None:
    outcomes = {}

    async def use(node: Node, name: str) -> None:
        try:
            outcomes[name] = await node.shared.commands.use(models[name])
        except MeshmoeError as error:
            outcomes[name] = str(error)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            nodes = [await mesh.add(name, models["m1"], 0.6) for name in "abc"]
            await mesh.settle()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(use, nodes[0], "m2")
                nursery.start_soon(use, nodes[2], "m3")
            winner = nodes[1].switcher.ledger.model.name
            assert outcomes[winner] == (winner, True)
            await all_serve(nodes, models[winner])

    trio.run(main)


@pytest.mark.slow
def test_a_failed_switch_leaves_the_old_model_serving(
    tmp_path: Path, models: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (commands, driver):
        monkeypatch.setattr(module, "DEFAULT", dataclasses.replace(DEFAULT, refuse_s=1.0, revert_s=3.0))
    damaged = Path(shutil.copytree(models["m2"], tmp_path / "damaged"))
    (damaged / "tokenizer.json").write_text("{")
    old, new = (
        make_tiny_checkpoint("qwen3_moe", tmp_path / name, len(name), torch.bfloat16) for name in ("old", "next")
    )
    large = models["m1"]
    load = attachment.load_for_node

    def load_but_not_next(settings, source, **options):
        if (settings.node, source.name) == ("b", "next"):
            raise MemoryError
        return load(settings, source, **options)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", old, 1.0)
            capacity = Capacity(size_bytes=a.worker.pool.capacity_bytes * 3 // 5)
            await mesh.remove(a)
            a = await mesh.add("a", old, 1.0, capacity=capacity)
            b = await mesh.add("b", None, 1.0, capacity=capacity)
            await mesh.settle()
            changes = a.shared.changes, b.shared.changes
            with pytest.raises(CheckpointError, match="tokenizer"):
                await a.shared.commands.use(damaged)
            assert a.status().switch is None
            with pytest.raises(CapacityError, match=r"keeps old and does not switch to m1: it needs .* of capacity"):
                await a.shared.commands.use(large)
            assert (a.shared.changes, b.shared.changes) == changes
            assert len(list((tmp_path / "b" / "models").iterdir())) == 1, "nothing was copied"

            with pytest.raises(CapacityError, match=r"returns to old, because m1 could not be loaded"):
                await a.shared.commands.use(large, forced=True)
            await all_serve([a, b], old)

            monkeypatch.setattr(attachment, "load_for_node", load_but_not_next)
            with pytest.raises(
                MeshmoeError, match=r"returns to old, because next could not be loaded: on b, MemoryError"
            ):
                await a.shared.commands.use(new)
            await all_serve([a, b], old)

    trio.run(main)


@pytest.mark.slow
def test_a_request_that_outlasts_the_drain_gets_a_retryable_error(
    tmp_path: Path, models: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshmoe.mesh.table.machine.DRAIN_S_MAX", 0.5)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models["m1"], 1.0)
            await mesh.settle()
            request = GenerationRequest(prompt_ids=PROMPT, sampling=SamplingParams(max_tokens=100, ignore_eos=True))
            async with trio.open_nursery() as nursery:
                with pytest.raises(NotReadyError, match="switching its model"), trio.fail_after(READY_TIMEOUT_S):
                    async with generating(a, request):
                        nursery.start_soon(a.shared.commands.use, models["m2"])
                        await trio.sleep_forever()  # a client that has stopped reading
            await all_serve([a], models["m2"])

    trio.run(main)


@pytest.mark.slow
def test_a_ledger_does_not_follow_a_node_into_another_mesh(tmp_path: Path, models: dict[str, Path]) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models["m1"], 1.0)
            b = await mesh.add("b", models["m1"], 1.0, peers=())
            await b.shared.commands.use(models["m2"])
            await mesh.remove(b)
            for peers in ((parse_peer(a.join_token()),), ()):
                b = await mesh.add("b", None, 1.0, peers=peers)
                await all_serve([a, b], models["m1"])
                assert a.status().switch is b.status().switch is None
                await mesh.remove(b)

    trio.run(main)
