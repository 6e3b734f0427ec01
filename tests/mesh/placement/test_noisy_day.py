"""A day of noise changes nothing that plans, cuts and groups are made from.

Only the measuring runs here, second by second. `tests.lab.sim.test_calm` adds all protocols, for less time.
"""

import pytest
from msgspec.structs import replace

from meshmoe.mesh.gossip.values import Hardware
from meshmoe.mesh.placement.cost.inputs import OwnUse
from meshmoe.mesh.placement.view import planner_view_of
from meshmoe.mesh.speed_classes import Slowdown, SteadyLink
from tests.mesh.noise import noisy_factors
from tests.mesh.placement.views import MODEL, view

DAY_S = 24 * 3600
FIRST_VIEW_S = 120
VIEW_S = 600


def states(seed, slowed):
    """Return a machine's slowdown and its link at each view. ``slowed`` replaces the noise in some seconds."""
    slowdown = Slowdown()
    link = SteadyLink()
    found = []
    for now, factor in enumerate(noisy_factors(seed, DAY_S)[:DAY_S]):
        if slowdown.is_due(now, is_in_use=True):
            slowdown.add(slowed.get(now, factor), now)
        if now % 2 == 0:
            steady = link.update(0.3e-3 * factor, 1e8 / factor, now)
        if now % VIEW_S == FIRST_VIEW_S:
            found.append((round(100 * slowdown.factor), steady))
    return found


@pytest.fixture(scope="module")
def machines():
    return [states(seed, {}) for seed in range(64)]


def changes(machines, has_gpu):
    """Count the views whose facts differ from those of the last one that did."""
    names = [f"n{at:02d}" for at in range(len(machines))]
    gpu = {"card_bytes": 4000, "hardware": Hardware(gpu_name="RTX 4090")} if has_gpu else {}
    planned = []
    for now in zip(*machines, strict=True):
        views = {}
        for name, (percent, _) in zip(names, now, strict=True):
            one = view(name, rate=10**10, demand=[1.0] * 8)
            views[name] = replace(one, info=replace(one.info, slowdown_percent=percent, **gpu))
        links = {name: link for name, (_, link) in zip(names, now, strict=True)}
        seen = planner_view_of("n00", MODEL, views, links.get, OwnUse())
        if not planned or not seen.has_same_facts(planned[-1]):
            planned.append(seen)
    return len(planned) - 1


@pytest.mark.slow
@pytest.mark.xdist_group("a noisy day")  # They share their machines.
@pytest.mark.parametrize("has_gpu", [False, True], ids=["CPUs", "GPUs"])
@pytest.mark.parametrize("count", [2, 3, 8, 64])
def test_a_day_changes_no_fact_unless_a_machine_stays_slow(machines, count, has_gpu):
    assert {percent for own in machines[:count] for percent, _ in own} == {100}
    assert changes(machines[:count], has_gpu) == 0
    slow_hour = dict.fromkeys(range(3600, 7200), 5.0) | dict.fromkeys(range(7200, 7400), 1.0)
    assert changes([states(0, slow_hour), *machines[1:count]], has_gpu) == 2
