"""Random power cuts and orders of return: what a node says agrees with what then happens.

Nodes answer with the product's `Availability`, from their own gossip and roster. The simulated machines decide what is
true: a request is served if every expert is in the memory of a running one.
"""

from random import Random

import pytest

from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.core.ids import NodeId
from meshmoe.lab.sim.protocols.weights.lifecycle import Household, machine
from meshmoe.lab.sim.protocols.weights.serving import Truth
from meshmoe.mesh.availability import Availability, OwnState
from meshmoe.mesh.gossip.roster import Roster

DETECTED_S = 16
"""A failure is detected and has spread within this time. Until then, no node can know better."""

RESTORED_S_MAX = 400


class Home:
    """A household whose nodes keep a roster on their disks, as `RosterDriver` does."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.names = [NodeId(name) for name in "abcd"[: self.rng.choice((2, 3, 3, 4))]]
        machines = {name: machine(self.rng.choice((0.3, 0.56, 0.75, 1.0))) for name in self.names}
        self.household = Household(Truth(machines, frozenset(self.names[:1]), is_wired=False), seed)
        self.world = self.household.world
        self.rosters = {name: Roster(name) for name in self.names}
        self.has_served = set()
        for name in self.names[1:]:
            self.household.start(name)
        self.come_to_rest()

    def running(self):
        return self.world.serving().values()

    def wait(self, seconds):
        for _ in range(0, seconds, 2):
            self.household.wait(2.0)
            for node in self.running():
                views = node.views
                self.rosters[node.name].observe(views, self.world.clock.now)
                node.publish(self.rosters[node.name].news(views))
                if len(node.gossip.view.held()) == len(self.world.expert_bytes):
                    self.has_served.add((node.name, node.generation))

    def come_to_rest(self):
        self.household.settle()
        self.wait(6)

    def availability(self, node):
        digest = node.views[node.name].info.model_digest
        return Availability(node.name, digest, self.world.expert_bytes, "expert", self.rosters[node.name])

    def own(self, node):
        has_served = (node.name, node.generation) in self.has_served
        return OwnState(node.disk.stored, node.custody.lost, has_served=has_served, can_page=True)

    def problem(self, node):
        return self.availability(node).problem(node.views, self.own(node), self.world.clock.now)

    def is_served(self):
        return set().union(*(node.custody.resident for node in self.running())) >= self.world.expert_bytes.keys()

    def gets_served(self):
        """Let the nodes load what they can, check their answers, and return whether a request is then served."""
        self.wait(DETECTED_S)
        has_promised = any(self.problem(node) is None for node in self.running())
        has_given_up = any(isinstance(self.problem(node), ExpertUnavailableError) for node in self.running())
        for _ in range(0, 20 if has_given_up else RESTORED_S_MAX, 2):
            if self.is_served():
                break
            self.wait(2)
        self.wait(4)
        is_served = self.is_served()
        assert not has_promised or is_served
        assert has_given_up != is_served
        for node in self.running():
            problem = self.problem(node)
            assert (problem is None) == is_served, f"{node.name}: {problem}"
            assert not self.availability(node).lost(node.views, self.own(node))
        return is_served


SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed < 4 else pytest.mark.soak) for seed in range(24)]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_node_says_that_it_is_ready_exactly_when_a_request_is_served(seed):
    home = Home(seed)
    disks = {node.name: node.disk for node in home.running()}
    for name in home.names:
        home.household.crash(name)
    off = home.rng.sample(home.names, len(home.names))
    while off:
        home.household.start(off.pop())
        if home.gets_served():
            continue
        for node in home.running():
            _, needs = home.availability(node).needs(node.views, home.own(node).on_disk)
            assert sorted(needs) == sorted(off)
            running = set().union(*(one.disk.stored for one in home.running()))
            for name in off:
                assert needs[name] == len(set(disks[name].stored) - running)
                assert (f"{name} (last seen" in str(home.problem(node))) == bool(needs[name])
    assert home.is_served()


@pytest.mark.parametrize("seed", SEEDS)
def test_switching_a_machine_off_has_the_effect_that_the_status_named(seed):
    home = Home(seed)
    for name in home.rng.sample(home.names, len(home.names) - 1):
        named = {home.availability(one).switch_off(one.views, {})[name].cost for one in home.running()}
        assert len(named) == 1, "all nodes say the same"
        home.household.crash(name)
        must_load = not home.is_served()
        if not home.gets_served():
            assert named == {"service"}
            return
        home.come_to_rest()
        must_page = sum(node.capacity_bytes for node in home.running()) < home.world.model.total_bytes
        assert named == {"speed" if must_load or must_page else "nothing"}
