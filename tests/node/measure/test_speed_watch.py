"""A machine counts as slow only while it is slow, whichever experts it holds and whichever peers it has."""

import math
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import trio

from meshmoe.core.ids import ExpertId
from meshmoe.engine.engine import open_engine
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.mesh.placement.observer import MeshObserver
from meshmoe.mesh.slowdown import Slowdown
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node.measure import calibration, speed_watch
from meshmoe.node.measure.rates import MeasuredRates
from tests.engine.support import pool_of


@pytest.mark.parametrize(
    ("counts", "slower", "factor"), [((1, 8), 1, 1), ((1, 8), 5, 5), ((1, 1), 1, 1)], ids=["same", "slow", "few"]
)
def test_a_change_of_experts_neither_causes_nor_hides_a_slowdown(monkeypatch, counts, slower, factor):
    """A call takes as long for one expert as for eight, as on a GPU."""
    clock = SimpleNamespace(now_s=0.0, call_s=0.01)
    held = {}

    def serve(*_):
        clock.now_s += clock.call_s

    def probe(counts):
        held.clear()
        held.update({ExpertId(layer, index): 100 for layer, count in enumerate(counts) for index in range(count)})
        for _ in range(3):
            slowdown.add(*speed_watch._probe(None, engine))

    monkeypatch.setattr(speed_watch, "time", SimpleNamespace(perf_counter=lambda: clock.now_s))
    engine = SimpleNamespace(
        backend=SimpleNamespace(placed=held, sizes=SimpleNamespace(top_k=8), measuring=nullcontext, serve=serve),
        model=SimpleNamespace(expert_bytes=[100, 100], shape=SimpleNamespace(expert_input_size=4), dtype=torch.float32),
        pool=SimpleNamespace(experts=held.copy),
        prepare_call=lambda *_: ([], []),
    )
    slowdown = Slowdown()
    probe((8, 8))
    clock.call_s *= slower
    probe(counts)
    assert slowdown.factor == pytest.approx(factor)


@pytest.mark.parametrize("factor", [1.0, 5.0])
def test_a_node_without_peers_probes_only_until_it_has_recovered(factor):
    view = SimpleNamespace(nodes={}, holders_version=0, arrivals_version=0)
    placement = SimpleNamespace(observer=MeshObserver("a", None, view, None, lambda: 0.0))
    rates = MeasuredRates(None, None, placement, None)
    rates.times = object()
    rates.slowdown = SimpleNamespace(factor=factor)
    assert rates._may_probe() == (factor > 1)


@pytest.mark.parametrize("state", ["serving", "leaving"])
def test_a_node_keeps_probing_while_it_suspects_its_only_peer(state):
    peer = SimpleNamespace(info=SimpleNamespace(state=state), load=None, suspect=True)
    view = SimpleNamespace(nodes={"b": peer}, holders_version=0, arrivals_version=0)
    assert MeshObserver("a", None, view, None, lambda: 0.0).may_probe(1.0) == (state == "serving")


def test_an_idle_node_is_measured_again_once_it_may_be(tmp_path, monkeypatch):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path))
    model = load_model(checkpoint)
    monkeypatch.setattr(speed_watch, "_LATER_S", 0.0)
    monkeypatch.setattr(calibration, "PAUSE_S", 0.0)
    answers = [False, False, True]

    async def main():
        async with open_engine(model, pool_of(checkpoint, model, model.experts)) as engine:
            later = speed_watch.later_measurements(engine, lambda: answers.pop(0))
            times = await anext(later)
            await later.aclose()
            return times

    assert 0 < trio.run(main).byte_s < math.inf
    assert not answers
