"""What a household does to its mesh, with the real planner, custody, pace, routes and groups in virtual time.

`tests.lab.sim.rules` lists the rules for moving weights, each with a test that needs it.
"""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import meshmoe
from meshmoe.lab.sim.protocols.weights.lifecycle import MODEL, Household, machine, run_lifecycle_seed
from meshmoe.lab.sim.protocols.weights.serving import Truth
from meshmoe.mesh.placement.cost.inputs import CHUNK_ROWS
from meshmoe.mesh.placement.cost.request_time import request_times
from tests.lab.sim.rules import RULES

RECEIVED_MAX = 1.1
"""The experts that a node may fetch, relative to those that it ends up with."""

AGENT = 8192, 256


def seeds(*quick):
    """Run a test with several seeds. Whether a plan oscillates depends on small errors in the measured speeds."""
    marked = [pytest.param(seed, marks=() if seed in quick else pytest.mark.slow) for seed in range(3)]
    return pytest.mark.parametrize("seed", marked)


class Home(Household):
    """Node ``a`` has the model's file and gets the requests. It has settled alone, or ``b`` joins it ``at_once``."""

    def __init__(self, seed, *machines, at_once=False, **truth):
        super().__init__(Truth(dict(zip("abc", machines, strict=False)), frozenset("a"), **truth), seed)
        self.counts = self.world.counts
        self.wait(2.0 if at_once else 20.0)
        self.start("b")
        self.settle()

    def node(self, name):
        return self.world.serving()[name]

    def received_share(self, name):
        return self.world.received_bytes[name] / (len(self.node(name).custody.resident) * MODEL.mean_expert_bytes)

    @property
    def routes(self):
        return self.node("a").router.routes

    @property
    def group(self):
        return self.node("a").grouping.members

    def changes(self):
        return self.counts["plans"], self.counts["groups"], self.counts["routes"], self.world.received_bytes.total()


EQUAL = machine(0.56)
SLOW = machine(0.56, slower=6)


@pytest.mark.slow
@seeds(0)
def test_a_second_machine_fetches_each_expert_once_and_a_power_cut_moves_nothing(seed):
    home = Home(seed, EQUAL, EQUAL, at_once=True)
    assert home.group == ("a", "b")
    assert home.received_share("b") < RECEIVED_MAX
    assert home.counts["groups"] <= 3 and not home.counts["slow groups"]
    plans, _, _, received_bytes = home.changes()
    home.restart_all()
    home.settle()
    assert (home.counts["plans"], home.world.received_bytes.total()) == (plans, received_bytes)
    assert home.group == ("a", "b")


@seeds()
def test_a_machine_that_comes_back_late_from_a_power_cut_finds_the_old_plan(seed):
    home = Home(seed, EQUAL, EQUAL)
    before = [home.node(name).placement.wants for name in "ab"]
    home.crash("a")
    home.crash("b")
    home.start("a")
    home.wait(40.0)
    home.start("b")
    home.settle()
    assert [home.node(name).placement.wants for name in "ab"] == before


@seeds()
def test_a_third_machine_disturbs_nothing_and_takes_over_after_a_crash(seed):
    home = Home(seed, EQUAL, EQUAL, EQUAL)
    received_bytes = home.world.received_bytes["b"]
    groups = home.counts["groups"]
    paced = home.counts["paced pieces"]
    home.start("c")
    home.settle()
    assert home.world.received_bytes["b"] < 1.05 * received_bytes
    assert home.received_share("c") < RECEIVED_MAX
    assert home.counts["groups"] <= groups + 1 and not home.counts["slow groups"]
    assert home.counts["paced pieces"] > paced
    home.crash("b")
    home.settle()
    assert home.group == ("a", "c")


def test_a_transfer_pauses_while_its_source_decodes():
    """Requests decode during the first four of every eight seconds. The link carries four experts per second."""
    home = Household(Truth({"a": machine(1.0), "b": machine(1.0)}, frozenset("a"), is_wired=False), seed=0)
    home.wait(24.0)
    home.start("b")
    home.wait(8.0)
    fetched = []
    for _ in range(2):
        home.wait(1.5)  # Pieces that were requested earlier still arrive.
        home.world.received_bytes.clear()
        home.wait(2.5)
        fetched.append(home.world.received_bytes["b"] / MODEL.mean_expert_bytes)
    decoding, idle = fetched
    assert decoding <= 2 and idle >= 5  # Only the next piece tells the receiver that decoding has ended.


@seeds()
def test_a_group_that_stays_slow_is_not_tried_again_soon(seed):
    home = Home(seed, machine(0.3), machine(0.3), bad_members=frozenset("b"))
    home.wait(240.0)
    assert home.counts["slow groups"] == 1 and home.group == ()
    home.settle()
    settled = home.changes()
    home.wait(300.0)
    assert home.changes() == settled


@pytest.mark.slow
@pytest.mark.parametrize("bad", ["b", "c"])
def test_a_slow_group_of_three_drops_the_member_that_is_slow(bad):
    home = Household(Truth(dict.fromkeys("abc", machine(0.3)), frozenset("a"), bad_members=frozenset(bad)), seed=0)
    home.wait(2.0)
    home.start("b")
    home.start("c")
    home.wait(270.0)
    assert re.findall(r"withdraws its link to (\w)", "\n".join(home.world.log)) == [bad]


@seeds()
def test_a_reboot_moves_no_weights(seed):
    home = Home(seed, *[machine(0.75)] * 3, is_wired=False)
    home.start("c")
    home.settle()
    plans = home.counts["plans"]
    home.crash("c")
    home.wait(12.0)
    home.start("c")
    home.settle()
    assert home.counts["plans"] == plans


@seeds()
@pytest.mark.parametrize("is_wired", [True, False])
def test_a_fast_machine_keeps_paging_beside_a_slow_one(seed, is_wired):
    home = Home(seed, machine(0.56, disk_slower=3), machine(0.56, slower=12), is_wired=is_wired, lengths=AGENT)
    assert home.counts["routes"] == 1, "its requests never left it, not even while the other was unmeasured"
    assert home.node("a").placement.planner.version == 1
    assert set(home.routes.decode) == {"a"}
    assert home.node("a").router.chunks[home.routes.decode].rows(8000) > CHUNK_ROWS


@seeds()
def test_a_slow_machine_beats_a_slow_disk_without_delaying_the_first_token(seed):
    home = Home(seed, machine(0.56, disk_slower=60), SLOW, is_wired=False, lengths=AGENT)
    mesh, held = home.node("a").costs()
    first = mesh.nodes.index("a")
    together = request_times(mesh, held)
    alone = request_times(mesh.part([first]), held[[first]] | True)
    assert together.decode.token_s[first] < alone.decode.token_s[0] / 1.5
    assert together.prefill_s[first] < 1.1 * alone.prefill_s[0]


@pytest.mark.slow
@seeds(0)
@pytest.mark.parametrize("is_wired", [True, False])
def test_a_machine_that_stays_slow_is_avoided_and_used_again(seed, is_wired):
    fast = machine(0.56, disk_slower=6)
    home = Home(seed, fast, fast, is_wired=is_wired)
    before = home.group, set(home.routes.decode)
    received_bytes = home.world.received_bytes.total()
    home.world.truth.slowdowns["b"] = 12.0
    home.wait(180.0)
    assert (home.group, set(home.routes.decode)) == ((), {"a"})
    home.world.truth.slowdowns.clear()
    home.wait(180.0)
    assert (home.group, set(home.routes.decode)) == before != ((), {"a"})
    assert home.world.received_bytes.total() == received_bytes


@seeds()
def test_no_weights_cross_the_network_to_avoid_a_machine_that_is_slow_for_now(seed):
    home = Home(seed, machine(0.3, disk_slower=100), machine(0.45), machine(0.45), is_wired=False)
    home.start("c")
    home.settle()
    received_bytes = home.world.received_bytes.total()
    home.world.truth.slowdowns["b"] = 12.0
    home.wait(240.0)
    assert home.world.received_bytes.total() == received_bytes


@seeds()
def test_requests_get_the_experts_of_a_crashed_machine_first(seed):
    home = Home(seed, EQUAL, EQUAL, is_wired=False)
    custody = home.node("a").custody
    lacking = [expert for expert in home.world.expert_bytes if expert not in custody.resident]
    home.crash("b")
    home.wait(2.5)
    assert lacking[0] in custody.resident, "it has not waited until the machine is known to be dead"
    home.settle()
    assert home.counts["needs"] and home.world.stalled_s < 15


@seeds()
def test_a_mesh_comes_to_rest_on_another_model(seed):
    home = Home(seed, machine(0.3), machine(0.3))
    home.restart_all(switch=True)
    home.settle()
    assert home.world.model is not MODEL and home.group == ("a", "b")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_households_come_to_rest(seed):
    assert run_lifecycle_seed(seed).counts["plans"] >= 2


@pytest.mark.slow
def test_a_seed_always_gives_the_same_outcome():
    assert run_lifecycle_seed(2) == run_lifecycle_seed(2)


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.33, 0.65])
def test_plans_come_to_rest_when_memory_is_short_and_layers_loop(share, monkeypatch):
    """The model has Inkling-2-Mini's proportions, and the shares are those of machines with 8 GB and with 16 GB."""
    sizes = np.full((12, 16), 600_000)
    sizes[10:] = 1_130_000
    looped = replace(MODEL, expert_bytes=sizes, loop=range(3, 9), loop_visits=3)
    monkeypatch.setattr("meshmoe.lab.sim.protocols.weights.lifecycle.MODEL", looped)
    home = Home(1, machine(share), machine(share), at_once=True, is_wired=False)
    home.wait(120.0)
    settled = home.changes()
    home.wait(60.0)
    assert home.changes() == settled
    assert len(set(home.routes.decode[3:9])) == 1


def test_the_listed_rules_exist_and_name_their_tests():
    tests = "".join(path.read_text(encoding="utf-8") for path in Path(__file__).parents[2].rglob("test_*.py"))
    for name, rule in RULES.items():
        source = (Path(meshmoe.__file__).parent / rule.file).read_text(encoding="utf-8")
        assert source.count(rule.text) == 1, name
        named = [test for test in re.findall(r"\btest_\w+", source) if rule.needed_by in test]
        assert named and all(f"def {test}(" in tests for test in named), name
