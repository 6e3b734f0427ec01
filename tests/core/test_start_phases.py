"""The log's account of a start."""

from types import SimpleNamespace

from meshmoe.core.process import start_phases
from meshmoe.core.process.start_phases import describe_start, start_phase


def test_phases_are_listed_by_their_beginning_and_span_all_of_their_parts(monkeypatch):
    clock = iter(range(100))
    monkeypatch.setattr(start_phases, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(start_phases, "_of_process", start_phases.StartPhases())
    load = start_phase("experts")(lambda: None)
    with start_phase("engine"):
        load()
    load()
    with start_phase("unfinished"):
        assert describe_start() == "the start took 6.0 s: engine 1.0-4.0, experts 2.0-6.0"
