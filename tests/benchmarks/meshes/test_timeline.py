"""A timeline divides a node's time correctly, and still finds the engine's methods."""

import json
import time

import pytest
import trio

from meshmoe.engine.engine import open_engine
from tests.benchmarks.meshes.timeline import COMPUTING, WAITING, merge, record, shares, span
from tests.engine.support import complete, edge, edge_pool


def test_relayed_steps_count_as_computing_and_gaps_as_everything_else():
    events = [
        span("a", "thread", COMPUTING, -1.0, 4.0, cpu_s=2.5),
        span("a", "thread", WAITING, 5.0, 9.0, relayed_s=1.0),
        span("b", "thread", WAITING, 0.0, 10.0, relayed_s=0.0),
    ]
    assert shares(events, "a", [span("benchmark", "case", "row", 0.0, 10.0)]) == pytest.approx((0.5, 0.3, 0.2, 0.2))


def test_an_engine_records_each_pass(tmp_path, monkeypatch):
    events = []
    record("a", events, monkeypatch.setattr)

    async def main():
        async with open_engine(edge()[1], edge_pool()) as engine:
            await complete(engine, tuple(range(3, 10)), max_tokens=1)

    began_s = time.perf_counter()
    trio.run(main)
    period = span("benchmark", "case", "row", began_s, time.perf_counter())
    (tmp_path / "a.json").write_text(json.dumps(events))
    merge(tmp_path, tmp_path / "trace", [period])
    *own, last = json.loads((tmp_path / "trace").read_text())["traceEvents"]
    assert last == period
    assert {event["args"]["rows"] for event in own if event["name"] == COMPUTING} == {7}
    assert shares(own, "a", [period]).computing > 0
