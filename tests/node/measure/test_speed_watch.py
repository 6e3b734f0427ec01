"""A machine counts as slow only while it is slow, whichever experts it holds and whichever peers it has."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import trio
from trio.testing import MockClock

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.base import Work
from meshmoe.engine.engine import open_engine
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.speculative import OFF
from meshmoe.mesh.placement.observer import MeshObserver
from meshmoe.mesh.speed_classes import speed_class
from meshmoe.node.measure import speed_watch
from meshmoe.node.measure.speed_watch import SpeedWatch
from tests.engine.support import complete, edge, edge_pool

LAYER_BYTES = 1e7
BYTES_PER_S = 1e10


class Machine:
    """Stands in for a busy engine. A call takes as long for one expert as for eight, as on a GPU."""

    serves_sequences = True

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        self.call_s = 0.01
        self.trials = 0
        self.held = {}
        self.hold(8)
        sizes = SimpleNamespace(top_k=8)
        self.backend = SimpleNamespace(placed=(), sizes=sizes, measuring=nullcontext, serve=self.serve, work=Work())
        shape = SimpleNamespace(expert_input_size=4)
        self.model = SimpleNamespace(expert_bytes=[100], shape=shape, dtype=torch.float32)
        self.pool = SimpleNamespace(experts=self.held.copy)
        self.compute = self
        monkeypatch.setattr(speed_watch, "time", SimpleNamespace(perf_counter=lambda: self.now_s))

    def hold(self, count):
        self.held.clear()
        self.held.update({ExpertId(0, index): 100 for index in range(count)})

    def serve(self, *_):
        self.now_s += self.call_s

    def prepare_call(self, *_):
        return [], []

    def is_computing(self):
        return True

    async def run(self, _priority, function, *arguments):
        self.trials += 1
        return function(None, *arguments)

    def watch(self, real_factor, change):
        """Return the class after three minutes, in which real steps take so many times as long as measured."""
        watch = SpeedWatch(self)

        async def main():
            await watch.time_usual_trial()
            self.trials = 0
            change()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch.run, LAYER_BYTES, lambda: BYTES_PER_S, lambda: True)
                for _ in range(360):
                    self.backend.work = self.backend.work.plus(real_factor * 0.2, layers=200)
                    await trio.sleep(0.5)
                nursery.cancel_scope.cancel()

        trio.run(main, clock=MockClock(autojump_threshold=0))
        return watch.slowdown.factor


def test_real_steps_of_the_usual_speed_need_no_trial(monkeypatch):
    machine = Machine(monkeypatch)
    assert (machine.watch(1.3, lambda: None), machine.trials) == (1, 0)


def test_steps_that_are_slow_for_their_context_do_not_make_the_machine_slow(monkeypatch):
    assert Machine(monkeypatch).watch(5.0, lambda: None) == 1


def test_a_machine_that_stays_slow_changes_its_class(monkeypatch):
    machine = Machine(monkeypatch)
    assert machine.watch(5.0, lambda: setattr(machine, "call_s", 0.05)) == speed_class(5)


def test_fewer_experts_cause_no_slowdown(monkeypatch):
    machine = Machine(monkeypatch)
    assert machine.watch(5.0, lambda: machine.hold(1)) == 1


def test_a_real_engine_counts_its_decode_steps_and_computes_trial_steps(monkeypatch):
    monkeypatch.setattr(speed_watch, "_TRIAL_S", 0.001)

    async def main():
        async with open_engine(edge()[1], edge_pool(), EngineLimits(drafts=OFF)) as engine:
            await complete(engine, (5, 6, 7), max_tokens=5, ignore_eos=True)
            watch = SpeedWatch(engine)
            return engine.backend.work, len(engine.backend.sizes.moe), [await watch.trial_factor() for _ in range(2)]

    work, layers, (first, second) = trio.run(main)
    assert work.layers == 4 * layers and work.took_s > 0
    assert first is None and second > 0


@pytest.mark.parametrize("factor", [1.0, 5.0])
def test_a_node_without_peers_is_watched_only_until_it_has_recovered(factor):
    view = SimpleNamespace(nodes={}, holders_version=0, arrivals_version=0)
    assert MeshObserver("a", None, view, None, lambda: 0.0).may_sample(factor) == (factor > 1)


@pytest.mark.parametrize("state", ["serving", "leaving"])
def test_a_node_is_watched_while_it_suspects_its_only_peer(state):
    peer = SimpleNamespace(info=SimpleNamespace(state=state), load=None, suspect=True)
    view = SimpleNamespace(nodes={"b": peer}, holders_version=0, arrivals_version=0)
    assert MeshObserver("a", None, view, None, lambda: 0.0).may_sample(1.0) == (state == "serving")
