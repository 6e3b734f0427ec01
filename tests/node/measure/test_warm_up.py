"""Which passes a card sees before its node serves; the processor stands in for it."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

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

    async def main():
        async with open_engine(model, pool) as engine:
            await warm_up(engine)
            assert engine.backend.blocks.used_bytes == 0 and not engine.routing.take()

    trio.run(main)
    assert max(shapes)[0] == ROWS_MAX
    behind = Counter(shapes[shapes.index(max(shapes)) :])
    assert all(behind[texts, texts, texts] >= 2 for texts in range(1, EngineLimits().active_max + 1))
    assert all(behind[rows, 1, rows] >= 2 for rows in range(2, DEPTH_MAX + 2))
