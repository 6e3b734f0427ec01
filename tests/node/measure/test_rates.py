"""A machine is measured until it has been idle for a measurement, and never again. Virtual time."""

import math
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import trio
from trio.testing import MockClock

from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.node.measure import calibration
from meshmoe.node.measure.calibration import ExpertTimes
from meshmoe.node.measure.cpu_contention import CpuTimes
from meshmoe.node.measure.rates import MeasuredRates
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
        rates = MeasuredRates(self, self.engine, self, SpeedsFile(self.directory, "digest"), self.directory)

        async def main():
            with trio.move_on_after(seconds):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(meanwhile)
                    await rates.measure_gpu_prefill()
                    await rates.run()

        trio.run(main, clock=MockClock(autojump_threshold=0))
        return rates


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
