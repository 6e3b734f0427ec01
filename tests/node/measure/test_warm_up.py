"""Which passes the warm-up gives to a GPU, and when. The CPU stands in for it."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshmoe.engine.backends.native.backend import NativeBatch
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.engine import open_engine
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.speculative import DEPTH_MAX
from meshmoe.native.gpu import GpuUse
from meshmoe.node.measure.warm_up import warm_up
from tests.engine.backends.gpu.gpu_loading import loaded


@pytest.mark.parametrize("family", ["qwen3_moe", "qwen3_next"])
def test_every_shape_of_a_decode_step_comes_twice_behind_the_longest_pass(family, tmp_path, monkeypatch):
    (model, pool), shapes, compute = loaded(family, tmp_path), [], NativeBatch.compute_layers

    def noted(batch, rows, *more):
        shapes.append((len(rows), len({row.sequence for row in rows}), sum(row.logits for row in rows)))
        return compute(batch, rows, *more)

    monkeypatch.setattr(NativeBatch, "compute_layers", noted)
    monkeypatch.setattr(ResidentExperts, "use", lambda _: GpuUse("a card", 0, 0, len(model.experts), 0))
    monkeypatch.setattr("meshmoe.node.measure.warm_up.IDLE_S", 0)

    async def main():
        async with open_engine(model, pool) as engine:
            await warm_up(engine)
            assert engine.backend.blocks.used_bytes == 0 and not engine.routing.take()

    trio.run(main)
    assert max(shapes)[0] == ROWS_MAX
    behind = Counter(shapes[shapes.index(max(shapes)) :])
    assert all(behind[texts, texts, texts] >= 2 for texts in range(1, EngineLimits().active_max + 1))
    assert all(behind[rows, 1, rows] >= 2 for rows in range(2, DEPTH_MAX + 2))


def test_no_job_of_the_warm_up_begins_while_a_request_runs():
    began_s = []

    async def run(*_):
        began_s.append(trio.current_time())
        await trio.sleep(0.1)

    def is_computing():
        return 0.5 < trio.current_time() < 5 or 6.25 < trio.current_time() < 20

    pool = SimpleNamespace(available=100, states=None)
    backend = SimpleNamespace(gpu=GpuUse("a GPU", 0, 0, 0, 0), blocks=pool)
    compute = SimpleNamespace(run=run)
    engine = SimpleNamespace(
        backend=backend, compute=compute, pool=SimpleNamespace(resident=[1]), is_computing=is_computing
    )
    trio.run(warm_up, engine, clock=MockClock(autojump_threshold=0))
    assert [int(at_s + 0.1) for at_s in began_s] == [6, 6, 6, 21, 21, 21]
