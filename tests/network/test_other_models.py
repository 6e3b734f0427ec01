"""Nodes that know each other compute for one another only with the same weights and the same arithmetic."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trio

from meshmoe.core.errors import JoinError, StartAgainError, cause
from meshmoe.core.ids import NodeId
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.mesh.membership.events import Learned
from meshmoe.network import compatibility
from meshmoe.node import arrival
from tests.node.support import GREEDY, make_node, open_test_mesh, settings, written, written_alone

PROMPT = (5, 90, 17, 44, 201, 8)


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Of the same shapes, with other weights."""
    root = tmp_path_factory.mktemp("models")
    first, second = (make_tiny_checkpoint("qwen3_moe", root / f"m{seed}", seed=seed) for seed in (1, 2))
    return first, second


def free_ports() -> int:
    """The first of three in a row."""
    for port in range(47_000, 60_000, 7):
        with ExitStack() as stack, suppress(OSError):
            for number in range(port, port + 3):
                stack.enter_context(socket.socket()).bind(("127.0.0.1", number))
            return port
    raise AssertionError("no ports")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"model": 1}, "join without --model"),
        pytest.param({"weights": "4bit"}, "--weights published", marks=pytest.mark.slow),
        pytest.param({"dtype": "float16"}, "f", marks=pytest.mark.slow),
    ],
    ids=["model", "weights", "dtype"],
)
def test_a_member_that_comes_back_otherwise_is_refused(
    tmp_path: Path, models: tuple[Path, Path], changes: dict, told: str
) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models[0], 1.0)
            b = await mesh.add("b", models[0], 1.0)
            await mesh.settle()
            await mesh.remove(b)
            own = {**changes, "model": models[changes.get("model", 0)]}
            back = make_node(settings(tmp_path, "b", share=1.0, **own))
            with pytest.raises((JoinError, BaseExceptionGroup)) as raised, trio.fail_after(60):
                await back.run()
            assert isinstance(cause(raised.value), JoinError)
            assert told in str(cause(raised.value))
            assert [await written(a, PROMPT, GREEDY)] == await written_alone(models[0], [PROMPT], [GREEDY])

    trio.run(main)


@pytest.mark.slow
def test_two_that_meet_with_other_models_go_on_apart(
    tmp_path: Path, models: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models[0], 1.0)
            b = await mesh.add("b", models[0], 1.0)
            await mesh.settle()
            await mesh.remove(b)
            monkeypatch.setattr(arrival, "former_members", lambda _: [])  # as if the network were cut just then
            b = await mesh.add("b", models[1], 1.0, peers=())
            b.network.membership.feed(Learned(NodeId("a"), a.generation, a.network.endpoints))
            with trio.fail_after(60):
                while not (a.network.messenger.parted or b.network.messenger.parted):
                    await trio.sleep(0.05)
                while a.network.membership.present() or b.network.membership.present():
                    await trio.sleep(0.05)
            for node, model in ((a, models[0]), (b, models[1])):
                with trio.fail_after(60):
                    while not node.status().serving.ready:
                        await trio.sleep(0.05)
                assert not node.network.membership.present()
                assert [await written(node, PROMPT, GREEDY)] == await written_alone(model, [PROMPT], [GREEDY])
            monkeypatch.undo()
            await mesh.remove(b)
            b = await mesh.add("b", models[0], 1.0, peers=())
            with trio.fail_after(20):
                while not (a.network.membership.present() and b.network.membership.present()):
                    await trio.sleep(0.05)

    trio.run(main)


@pytest.mark.slow
def test_a_node_without_files_goes_on_with_the_model_of_its_mesh(tmp_path: Path, models: tuple[Path, Path]) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models[0], 0.6)
            listen = "127.0.0.1", free_ports()
            b = await mesh.add("b", None, 0.6, listen=listen)
            await mesh.settle()
            await mesh.remove(a)
            await mesh.remove(b)
            b = await mesh.add("b", None, 0.6, peers=(), listen=listen)
            assert b.shared.model_name == "m1"
            a = await mesh.add("a", models[0], 0.6, peers=())
            await mesh.settle()
            expected = await written_alone(models[0], [PROMPT], [GREEDY])
            assert [await written(a, PROMPT, GREEDY)] == [await written(b, PROMPT, GREEDY)] == expected

    trio.run(main)


def test_a_node_of_another_release_is_refused_before_it_fetches_anything(
    tmp_path: Path, models: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models[0], 1.0)
            b = await mesh.add("b", models[0], 1.0)
            await mesh.settle()
            assert a.shared.loaded().fingerprint.endswith(f"-arithmetic{compatibility.ARITHMETIC}")
            await mesh.remove(b)
            monkeypatch.setattr(compatibility, "ARITHMETIC", 99)
            monkeypatch.setattr(arrival, "model_of_mesh", None)
            with pytest.raises((JoinError, BaseExceptionGroup)) as raised, trio.fail_after(60):
                await make_node(settings(tmp_path, "b", models[0], share=1.0)).run()
            assert str(cause(raised.value)).endswith("with arithmetic 99: upgrade meshmoe on the mesh's nodes")

    trio.run(main)


def test_a_call_from_another_arithmetic_is_refused(tmp_path: Path, models: tuple[Path, Path]) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", models[0], 0.6)
            b = await mesh.add("b", models[0], 0.6)
            await mesh.settle()
            a.network.calls.basis = b"another"
            a.worker.engine.backend.direct = (
                None  # tests/engine/backends/native/test_relay.py has what is asked without Python
            )
            while len(a.network.calls):  # a node that has just begun times some calls
                await trio.sleep(0.01)
            served = b.worker.server.rows_served
            with trio.move_on_after(1.0):
                await written(a, PROMPT, GREEDY)
            assert b.worker.server.rows_served == served

    trio.run(main)


@pytest.mark.slow
def test_a_node_without_files_gives_way_to_another_model(tmp_path: Path, models: tuple[Path, Path]) -> None:
    """All were off; the one that has the files comes back last, with another model by its owner's command."""

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            listen = "127.0.0.1", free_ports()
            a = await mesh.add("a", models[0], 0.6)
            b = await mesh.add("b", None, 0.6, listen=listen)
            await mesh.settle()
            await mesh.remove(a)
            await mesh.remove(b)
            a = make_node(settings(tmp_path, "a", models[1], 0.6))
            with pytest.raises((StartAgainError, BaseExceptionGroup)) as raised, trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    b = make_node(settings(tmp_path, "b", None, 0.6, listen=listen))
                    nursery.start_soon(b.run)
                    await b.ready.wait()
                    mesh.nursery.start_soon(a.run, name="a")
            assert isinstance(cause(raised.value), StartAgainError)
            await a.ready.wait()
            mesh.nodes.append(a)
            b = await mesh.add("b", None, 0.6, peers=(), listen=listen)
            await mesh.settle()
            assert [await written(b, PROMPT, GREEDY)] == await written_alone(models[1], [PROMPT], [GREEDY])

    trio.run(main)
