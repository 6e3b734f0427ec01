"""Other programs move nothing, a lasting slowdown moves the mesh once and once back, and equal starts end alike."""

from dataclasses import replace
from random import Random

import pytest

from meshmoe.lab.sim.protocols.weights.lifecycle import MODEL, Household, machine
from meshmoe.lab.sim.protocols.weights.serving import Truth

HOUR_S = 3600
DAY_S = 24 * HOUR_S


def equal_machines(count, has_gpu):
    """From three machines on, the memory suffices for the two copies that custody keeps of each expert."""
    one = machine({2: 0.56, 3: 0.76}.get(count, 0.3), disk_slower=6)
    if has_gpu:
        one = replace(one, gpu_bytes=one.memory_bytes, gpu_s=one.read_s / 10, row_share=0.01)
    return [one] * count


class Mesh(Household):
    """Machines that start together, and whose every measurement varies by half. The first one gets the requests."""

    def __init__(self, machines, seed=0, *, settles=True, use=None):
        names = [f"n{at:02d}" for at in range(len(machines))]
        truth = Truth(dict(zip(names, machines, strict=True)), frozenset(names[:1]), jitter=0.5)
        super().__init__(replace(truth, is_wired=not machines[0].has_gpu), seed)
        self.rng = Random(seed)
        if use is not None:
            self.world.sample = lambda: use
        self.wait(2.0)
        for name in names[1:]:
            self.start(name)
        if settles:
            self.settle()

    @property
    def home(self):
        return self.world.serving()["n00"]

    def arrangement(self):
        """Return the plans, the route and the group. Peers that joined together may have each other's parts."""
        plans = {name: node.placement.planner.held.tobytes() for name, node in self.world.serving().items()}
        route = [(name == "n00", plans[name]) for name in self.home.router.routes.decode]
        return plans["n00"], sorted(plans.values()), route, sorted(self.home.grouping.members)

    def changes(self):
        searches = sum(node.placement.planner.searches.count for node in self.world.serving().values())
        counts = {name: self.world.counts[name] for name in ("plans", "groups", "routes")}
        return counts | {"searches": searches, "bytes": self.world.received_bytes.total()}

    def disturb(self, seconds):
        """Let other programs hold up a third of the machines, for up to 30 s at a time and with short breaks."""
        truth = self.world.truth
        end_s = self.world.clock.now + seconds
        while self.world.clock.now < end_s:
            busy = self.rng.sample(sorted(truth.machines), -(-len(truth.machines) // 3))
            truth.spells = {name: self.rng.choice((2.0, 3.0, 100.0)) for name in busy}
            self.wait(self.rng.uniform(2, 30))
            truth.spells = {}
            self.wait(self.rng.uniform(4, 15))


def sizes(*slow, soak):
    marked = [(one, pytest.mark.slow) for one in slow] + [(one, pytest.mark.soak) for one in soak]
    return [pytest.param(*one, marks=mark) for one, mark in marked]


@pytest.mark.parametrize("has_gpu", [False, True], ids=["CPUs", "GPUs"])
@pytest.mark.parametrize(
    ("count", "seconds"), sizes((2, 1200), (3, 600), (8, 300), soak=[(2, DAY_S), (3, DAY_S), (8, HOUR_S), (64, 300)])
)
def test_other_programs_move_nothing(count, seconds, has_gpu):
    mesh = Mesh(equal_machines(count, has_gpu))
    before = mesh.changes()
    mesh.disturb(seconds)
    assert mesh.changes() == before


@pytest.mark.parametrize("has_gpu", [False, True], ids=["CPUs", "GPUs"])
@pytest.mark.parametrize("count", sizes((2,), (3,), soak=[(8,), (64,)]))
def test_a_machine_that_stays_slow_moves_the_mesh_once_and_once_back(count, has_gpu):
    mesh = Mesh(equal_machines(count, has_gpu))

    def used():
        leaders = set(mesh.home.router.routes.decode)
        return leaders.union(*(mesh.world.serving()[name].grouping.members for name in leaders))

    def token_s():
        return mesh.home.router.routes.token_s

    slow = max(used())
    usual_s = token_s()
    for slowdowns in ({slow: 100.0}, {}):
        before = mesh.changes()
        mesh.world.truth.slowdowns = slowdowns
        mesh.wait(110.0)
        assert mesh.changes() == before
        mesh.wait(70.0)
        mesh.settle()
        assert slow not in used() if slowdowns else token_s() < 1.1 * usual_s
        moved = mesh.changes()
        mesh.disturb(150.0)
        assert mesh.changes() == moved


@pytest.mark.slow
@pytest.mark.parametrize("has_gpu", [False, True], ids=["CPUs", "GPUs"])
@pytest.mark.parametrize("count", [2, 3])
def test_ten_starts_end_in_the_same_arrangement(count, has_gpu):
    use = Mesh(equal_machines(1, has_gpu), settles=False).world.sample()
    first, *others = (Mesh(equal_machines(count, has_gpu), seed, use=use).arrangement() for seed in range(10))
    assert others == [first] * 9


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow), pytest.param(2, marks=pytest.mark.slow)])
def test_two_equal_gpus_have_one_pipeline_from_the_moment_that_they_hold_the_model(seed):
    mesh = Mesh(equal_machines(2, has_gpu=True), seed, settles=False)

    def is_loaded():
        nodes = mesh.world.serving().values()
        has_plans = len(nodes) == 2 and all(node.placement.wants for node in nodes)
        return has_plans and all(node.placement.wants <= node.custody.resident for node in nodes)

    while not is_loaded():
        mesh.wait(1.0)
    mesh.wait(4.0)  # Routes follow arriving weights only every few seconds.
    route = mesh.home.router.routes.decode
    routes = mesh.world.counts["routes"]
    assert route.count("n00") == route.count("n01") == len(MODEL.expert_bytes) // 2
    mesh.settle()
    assert mesh.world.counts["routes"] == routes
