"""A member that turned bad: what it sends costs a counter, a log line and in the end its connection, never a token."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import pytest
import trio

from meshmoe.core.errors import PeerError
from meshmoe.core.messages import Lane
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.mesh.gossip.values import Claims, Demand, Holdings, Link, Links, pack_bitmap
from meshmoe.sharing.remote.server import CallLimiter
from meshmoe.transport.codec import TensorFrame, TensorHeader
from meshmoe.transport.messages import ExpertCall, ExpertRows, Unit, UnitRequest
from tests.node.support import GREEDY, open_test_mesh, written, written_alone

PROMPT = (5, 17, 40, 8)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_tiny_checkpoint("qwen3_moe", tmp_path_factory.mktemp("hostile") / "model")


@pytest.fixture
def add():
    """Add a node to a mesh that asks for single experts, and not for runs of layers."""

    async def on(mesh, name, model, share, **changes):
        return await mesh.add(name, model, share, spans=False, **changes)

    return on


async def until(condition, within_s=40.0):
    with trio.fail_after(within_s):
        while not condition():
            await trio.sleep(0.02)


def prefer_bad(node) -> None:
    """Have it ask ``bad`` first."""
    node.network.peers.call_time_s = lambda peer, _bytes: 0.001 if peer == "bad" else 0.002


def corrupt(node, change) -> None:
    """Make a node's answers to peers wrong."""
    right = node.worker.server.engine

    class Wrong:
        def __getattr__(self, name):
            return getattr(right, name)

        def serve_experts(self, *arguments, answer, **options):
            return right.serve_experts(*arguments, answer=lambda outputs: answer(change(outputs)), **options)

    node.worker.server.engine = Wrong()


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
@pytest.mark.slow
def test_answers_that_are_no_numbers_are_asked_for_elsewhere(tmp_path, model, add, value):
    def spoil(outputs):
        outputs = outputs.clone()
        outputs[0, 3] = value
        return outputs

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            asker = await add(mesh, "asker", model, 0.3)
            bad = await add(mesh, "bad", model, 1.0)
            await add(mesh, "good", model, 1.0)
            await mesh.settle()
            prefer_bad(asker)
            corrupt(bad, spoil)
            tokens = await written(asker, PROMPT, GREEDY)
            assert asker.status().faults_by_peer["bad"]["bad_reply"] > 0
            assert "good" not in asker.status().faults_by_peer
            return tokens

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])[0]


def test_spot_checks_name_who_computes_wrongly(tmp_path, model, add, caplog):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            asker = await add(mesh, "asker", model, 0.3, spot_check=1.0)
            bad = await add(mesh, "bad", model, 1.0)
            await add(mesh, "good", model, 1.0)
            await mesh.settle()
            prefer_bad(asker)
            with trio.fail_after(60):
                while not asker.status().spot_checks.made:  # a busy box may take the other holder for dead meanwhile
                    await written(asker, PROMPT, GREEDY)
                assert asker.status().spot_checks.disagreements == 0
                corrupt(bad, lambda outputs: outputs * 1.5)
                while not asker.status().spot_checks.disagreements:
                    await written(asker, PROMPT, GREEDY)

    trio.run(main)
    assert any("one of them computes wrongly" in record.message for record in caplog.records)


def test_calls_that_do_not_fit_the_model_reach_no_kernel_and_end_in_a_cut(tmp_path, model, add, monkeypatch):
    computed = []

    serve = NativeBackend.serve

    def counted(self, *arguments):
        computed.append(arguments)
        return serve(self, *arguments)

    monkeypatch.setattr(NativeBackend, "serve", counted)

    def tensor(rows, columns, dtype="f32"):
        header = TensorHeader(dtype, rows, columns)
        return TensorFrame(header, bytes(header.size_bytes))

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            victim = await add(mesh, "victim", model, 1.0)
            bad = await add(mesh, "bad", model, 1.0)
            await mesh.settle()
            held = min(victim.worker.pool.experts())
            layer, width = held.layer, victim.worker.model.config.hidden_size
            ids = count(1001, 2)

            async def send(experts, frame, layer=layer):
                call = ExpertCall(id=next(ids), layer=layer, experts=experts, budget_ms=60_000)
                with suppress(PeerError):  # it may have been cut off
                    await bad.network.messenger.send(victim.settings.node, Lane.DATA, call, tensor=frame)
                await trio.sleep(0.02)

            one = [ExpertRows(held.index)]
            before = victim.network.messenger.faults["bad_call"]
            await send(one, tensor(1, width // 2))  # narrower than the weights: a kernel would read past its end
            await send(one, tensor(1, 2 * width))
            await send(one, tensor(1, width, "f16"))
            await send(one, tensor(1, width), layer=4000)
            await send([ExpertRows(60_000)], tensor(1, width))
            await send([ExpertRows(held.index, [5])], tensor(1, width))
            await send(one * 1024, tensor(8192, width))  # an answer of gigabytes
            await until(lambda: victim.network.messenger.faults["bad_call"] == before + 7)
            assert not computed
            await send(one, tensor(1, width))
            await until(lambda: len(computed) == 1)

            for _ in range(30):
                await send(one, tensor(1, 2 * width))
            await until(lambda: victim.network.messenger.faults["cut_off"] == 1)
            await until(lambda: victim.status().peers[1].state == "dead", within_s=60)
            assert victim.status().faults_by_peer["bad"]["bad_call"] >= 20

    trio.run(main)


def test_no_name_of_a_unit_leads_out_of_the_store(tmp_path, model, add):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            victim = await add(mesh, "victim", model, 1.0)
            bad = await add(mesh, "bad", model, 1.0)
            await mesh.settle()
            served = victim.unit_server.sent_bytes
            names = ("../../node.key", "/etc/passwd", "..", "node.key", "mesh.msgpack", "config.json\0", "a/b", "")
            for number, name in enumerate(names):
                request = UnitRequest(id=number, unit=Unit("file", name), offset=0, length=1000)
                await bad.network.messenger.send(victim.settings.node, Lane.BULK, request)
            await trio.sleep(0.5)
            assert victim.unit_server.sent_bytes == served
            good = UnitRequest(id=99, unit=Unit("file", "config.json"), offset=0, length=1000)
            await bad.network.messenger.send(victim.settings.node, Lane.BULK, good)
            await until(lambda: victim.unit_server.sent_bytes > served)

    trio.run(main)


def test_one_peer_cannot_take_all_the_capacity():
    room = CallLimiter(256)
    assert all(room.enter("a", 1 << 20) for _ in range(128))
    assert not room.enter("a", 1)
    assert room.enter("b", 100 << 20)
    assert not room.enter("c", 129 << 20), "all calls together hold no more than 256 MiB"
    room.leave("a", 1 << 20)
    assert room.enter("a", 1)


@pytest.mark.slow
def test_gossip_about_experts_that_the_model_does_not_have(tmp_path, model, add):
    """It is in form, so it reaches custody, placement, dispatch and the status: all must bear it."""

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            victim = await add(mesh, "victim", model, 0.6)
            bad = await add(mesh, "bad", model, 0.6)
            await add(mesh, "other", model, 0.6)
            await mesh.settle()
            for layer, index in ((999, 5), (0, 60_000), (3, 0), (0, 31)):
                bad.network.gossip.publish(
                    Holdings.of(layer, [index]),
                    Claims.of(layer, [pack_bitmap([index])]),
                    Demand.of(layer, [1000.0] * min(index + 1, 8000)),
                )
            bad.network.gossip.publish(Links([Link("nobody", 1, 1 << 40), Link("victim", 0, 0)]))
            await trio.sleep(0.3)
            for _ in range(3):
                tokens = await written(victim, PROMPT, GREEDY)
                await trio.sleep(1.0)
                assert victim.status().serving.ready
            return tokens

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])[0]
