"""A machine is measured until it has been idle for a measurement, and never again. Virtual time."""

import math
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import trio
from trio.testing import MockClock

from meshmoe.engine.backends.base import Work
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.mesh.speed_classes import speed_class
from meshmoe.node.measure import calibration
from meshmoe.node.measure.calibration import ExpertTimes
from meshmoe.node.measure.cpu_contention import CpuTimes
from meshmoe.node.measure.rates import MeasuredRates
from meshmoe.node.measure.speed_watch import SpeedWatch
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.measure.speeds_file import SpeedsFile
from tests.node.speeds import FixedSpeeds

MODEL = ModelBytes(np.full((2, 4), 1000), 1000, 64, 2)


class Machine(FixedSpeeds):
    """A node whose experts load, and whose cores other programs use, until certain times."""

    provisional_times = SpeedSource.provisional_times
    idle_times = SpeedSource.idle_times
    model = MODEL
    peers = SimpleNamespace(serving=lambda: ["b"])
    resident = ()

    def __init__(self, directory, *, loaded_s=0.0, others_s=0.0, requests_s=0.0, threads=1, gpu=None):
        self.directory = directory
        self.disk = directory
        self.loaded_s = loaded_s
        self.others_s = others_s
        self.measured = []
        self.engine = SimpleNamespace(
            backend=SimpleNamespace(gpu=gpu, threads=SimpleNamespace(size=threads)),
            pool=self,
            is_computing=lambda **_: trio.current_time() < requests_s,
        )

    @property
    def used_bytes(self):
        return int(1 + 100 * min(trio.current_time(), self.loaded_s)) << 30

    @property
    def is_moving(self):
        return trio.current_time() < self.loaded_s

    def cpu_times(self):
        return CpuTimes(trio.current_time(), 1, min(trio.current_time(), self.others_s))

    async def measure(self, engine):
        slower = (7 if self.is_moving else 1) * (3 if trio.current_time() < self.others_s else 1)
        self.measured.append(trio.current_time())
        await trio.sleep(0.7)
        return ExpertTimes(slower, slower, gpu_byte_s=math.inf if engine.backend.gpu is None else 0.1)

    def run(self, seconds, meanwhile=trio.sleep_forever):
        rates = MeasuredRates(self, self.engine, self, SpeedsFile(self.directory, "digest"), self.disk)

        async def main():
            with trio.move_on_after(seconds):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(meanwhile)
                    await rates.measure_gpu_prefill()
                    await rates.run()

        trio.run(main, clock=MockClock(autojump_threshold=0))
        return rates


class WatchedMachine(Machine):
    """A machine that takes ``slower(now)`` times as long as it could. It has no real steps that could be compared."""

    model = ModelBytes(np.full((2, 4), 4 << 20), 1000, 64, 2)
    observer = SimpleNamespace(may_sample=lambda _: True)

    def __init__(self, directory, slower, *, is_used=True, **others):
        super().__init__(directory, **others)
        self.slower = slower
        self.trials = 0
        self.engine.backend.work = Work()
        self.engine.serves_sequences = is_used
        self.engine.compute = SimpleNamespace(run=self.trial)

    def speed_watch(self, engine):
        return SpeedWatch(engine)

    async def trial(self, *_):
        self.trials += 1
        return self.slower(trio.current_time()), "CPU" if self.engine.backend.gpu is None else "GPU"

    async def measure(self, engine):
        times = await super().measure(engine)
        return times._replace(byte_s=self.slower(trio.current_time()))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)  # The virtual clock would jump while a thread works.
    monkeypatch.setattr(calibration, "measure_experts", lambda engine: engine.pool.measure(engine))
    return partial(Machine, tmp_path)


def test_an_idle_machine_is_measured_at_its_start_and_not_after_a_restart(machine):
    first = machine()
    rates = first.run(24 * 3600)
    assert max(first.measured) < 10
    again = machine()
    restored = again.run(24 * 3600)
    assert not again.measured
    assert (restored.times, restored.disk_bytes_per_s) == (rates.times, rates.disk_bytes_per_s)
    assert rates.disk_bytes_per_s


def test_other_threads_are_measured_anew(machine):
    machine().run(100)
    again = machine(threads=2)
    again.run(100)
    assert again.measured


def test_another_backend_is_measured_anew(machine):
    class OtherBackend(SimpleNamespace):
        pass

    machine().run(100)
    again = machine()
    again.engine.backend = OtherBackend(**vars(again.engine.backend))
    again.run(100)
    assert again.measured


def test_another_disk_is_measured_anew(machine, tmp_path):
    machine().run(100)
    again = machine()
    again.disk = tmp_path / "slow"
    again.disk_bytes_per_s = lambda _: 1000
    assert again.run(100).disk_bytes_per_s == 1000
    assert not again.measured


def test_a_node_works_although_its_speeds_cannot_be_stored(machine, tmp_path):
    (tmp_path / "speeds").write_text("a file in place of the directory")
    assert machine().run(100).times.byte_s == 1


@pytest.mark.parametrize("content", [b"", b"\x00" * 100, b"not msgpack"])
def test_a_damaged_file_is_measured_anew(machine, tmp_path, content):
    machine().run(100)
    (tmp_path / "speeds" / "digest").write_bytes(content)
    assert machine().run(100).times.byte_s == 1


def test_a_measurement_during_loading_is_corrected_although_requests_never_pause(machine):
    busy = machine(loaded_s=40, requests_s=math.inf)
    assert busy.run(1000).times.byte_s == 1
    assert len(busy.measured) == 2 and busy.measured[-1] < 45


def test_a_measurement_during_loading_is_not_stored(machine):
    machine(loaded_s=40).run(20)
    assert machine(requests_s=math.inf).run(20).times.byte_s == 1


def test_a_machine_that_other_programs_use_is_measured_again_once_they_have_ended(machine):
    assert machine(others_s=500).run(400).times.byte_s == 3
    again = machine(others_s=500)
    assert again.run(1000).times.byte_s == 1
    assert len(again.measured) == 1 and again.measured[0] >= 500


def test_a_machine_whose_gpu_fails_is_measured_anew(machine):
    failing = machine(gpu=SimpleNamespace(name="H200", experts=8))

    async def fail():
        await trio.sleep(100)
        failing.engine.backend.gpu = None

    assert failing.run(200, fail).times.gpu_byte_s == math.inf
    assert max(failing.measured) > 100


@pytest.fixture
def watched(machine, tmp_path):
    return partial(WatchedMachine, tmp_path)


def test_an_unused_machine_that_was_measured_on_battery_is_measured_again(watched):
    assert watched(lambda _: 4.0, is_used=False).run(100).times.byte_s == 4
    assert watched(lambda _: 1.0, is_used=False).run(900).times.byte_s == 1


def test_an_unused_machine_keeps_its_class_while_it_is_slow(watched):
    unused = watched(lambda now: 1.0 if now < 100 else 5.0, is_used=False)
    assert unused.run(3600).slowdown == 1
    assert unused.trials < 10


@pytest.mark.parametrize("idle_s", [410, 450, 500])
def test_a_machine_recovers_although_it_is_first_idle_while_its_class_is_slow(watched, idle_s):
    def busy():
        return watched(lambda now: 5.0 if 100 < now < 400 else 1.0, requests_s=idle_s)

    assert busy().run(399).slowdown == speed_class(5)
    assert busy().run(1000).slowdown == 1


def test_restarts_do_not_change_the_class_of_a_machine_that_stays_slow(watched):
    assert watched(lambda now: 1.0 if now < 100 else 5.0).run(400).slowdown == speed_class(5)
    assert [watched(lambda _: 5.0).run(seconds).slowdown for seconds in (1, 60, 300)] == [speed_class(5)] * 3
    assert watched(lambda _: 1.0).run(150).slowdown == 1
    assert watched(lambda _: 1.0).run(1).slowdown == 1


def test_the_cpu_does_not_inherit_the_slowdown_of_a_gpu_that_has_failed(watched):
    gpu = SimpleNamespace(name="H200", experts=8)
    failing = watched(lambda now: 5.0 if 100 < now < 400 else 1.0, gpu=gpu)

    async def fail():
        await trio.sleep(400)
        failing.engine.backend.gpu = None

    assert failing.run(1000, fail).slowdown == 1
