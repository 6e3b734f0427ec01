"""Seeds of the whole simulator: clean ones, and bugs planted in each machine, which some seed must find."""

import os
import re
import subprocess
import sys
from unittest import mock

import pytest
from click.testing import CliRunner

from meshmoe.cli.lab.commands import sim
from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.protocols.weights.seed import run_seed
from meshmoe.mesh.custody import machine as custody_machine
from meshmoe.mesh.custody.guardians import planned_slots
from meshmoe.mesh.custody.memory import Memory
from meshmoe.mesh.custody.rule import CustodyRule
from meshmoe.mesh.gossip.store import Replica, Store
from meshmoe.mesh.membership.table import MemberTable
from tests.mesh.custody.exhaustive.mutants import ForgetMinted
from tests.variants import slow_except


@pytest.mark.parametrize("seed", slow_except([*range(12), 555], 0, 1, 555))  # 555 strands an expert on a full node
def test_seed_is_clean(seed):
    outcome = run_seed(seed)
    assert outcome.counts["messages"] > 500
    assert set(outcome.settled_s) == {"membership", "custody", "gossip"}


@pytest.mark.slow
def test_a_seed_repeats_itself_exactly():
    first, second = [], []
    assert run_seed(5, say=first.append) == run_seed(5, say=second.append)
    assert first == second
    assert run_seed(6).digest != run_seed(5).digest


@pytest.mark.slow
def test_a_seed_repeats_itself_in_another_process():
    code = "from meshmoe.lab.sim.protocols.weights.seed import run_seed; run_seed(9, say=print)"
    logs = []
    for hash_seed in "12":
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        logs.append(subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True))
    assert logs[0].stdout == logs[1].stdout
    assert b"starts as" in logs[0].stdout


# -- the tester is tested ------------------------------------------------------------


class AnyAnswerWillDo(CustodyRule):
    """Takes every answer, also a no, for leave to go."""

    def denied(self, custody, ask_id):
        return custody._replace(ask=None, claim=None)

    def confirmed(self, custody, ask_id, slot, peer, claim, now_s):
        return custody._replace(ask=None, claim=None)


def never_refute(self, update):
    """Membership that lets others say of it what they will."""


def keep_showing_the_dead(self, node, generation, now):
    """Gossip that does not hide whom membership holds for dead."""


absorb_rightly = Replica.absorb


def overlook_gaps(self, delta):
    """Gossip that believes to have everything up to the newest delta."""
    changed, gap = absorb_rightly(self, delta)
    if gap:
        self.upto = max(self.upto, delta.upto)
    return changed, False


def reserve_without_room(self, experts, *, overdraw=False):
    """Custody that promises room that it does not have."""
    self.admitted |= experts
    self.taken_bytes += self._sizes.bytes_of(experts)
    return experts


def hold_oneself_for_the_guardian(sizes, capacity_bytes, slots, planned):
    """Custody whose nodes never come to see the same plan; each names itself last."""
    plan = planned_slots(sizes, capacity_bytes, slots, planned)
    me = list(capacity_bytes)[-1] if capacity_bytes else "nobody"
    plan.first = {me: plan.covered[0]}
    plan.guarded = {me: plan.covered[0]}
    return plan


PLANTED = {
    "membership never refutes": (MemberTable, "_hear_of_me", never_refute, "L1"),
    "gossip overlooks gaps": (Replica, "absorb", overlook_gaps, "L2|gossip|custody"),
    "gossip shows the dead": (Store, "die", keep_showing_the_dead, "L2|gossip|custody"),
    "custody never rests": (custody_machine, "planned_slots", hold_oneself_for_the_guardian, "L2|S1"),
    "custody has no bounds": (Memory, "reserve", reserve_without_room, "S3"),
}

SEEDS_MAX = 250
"""Seeds from 0 on within which every bug must be found; most are by the first few."""


def found_by(invariant, rule=None):
    """The first seed that breaks an invariant; which one is printed."""
    for seed in range(SEEDS_MAX):
        try:
            run_seed(seed, rule=rule)
        except InvariantError as error:
            assert re.match(invariant, str(error)), error
            sys.stdout.write(f"found by seed {seed}: {str(error).splitlines()[0]}\n")
            return seed
    raise AssertionError(f"no seed below {SEEDS_MAX} finds it")


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTED)
def test_planted_bug_is_found(name):
    owner, attribute, bug, invariant = PLANTED[name]
    with mock.patch.object(owner, attribute, bug):
        found_by(invariant)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "invariant"), [(AnyAnswerWillDo(), "S1"), (ForgetMinted(), "S4")], ids=lambda value: type(value).__name__
)
def test_planted_rule_is_found(rule, invariant):
    found_by(invariant, rule)


# -- the command ------------------------------------------------------------


@pytest.mark.slow
def test_command_reports_clean_seeds():
    result = CliRunner().invoke(sim, ["--seed", "0", "--count", "2"])
    assert result.exit_code == 0, result.output
    assert "2 seeds, 0 failed" in result.output


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--lifecycle", "--switch", "--table"])
def test_command_prints_the_events_of_each_scenario(flag):
    result = CliRunner().invoke(sim, [flag, "--verbose"])
    assert result.exit_code == 0, result.output
    assert " starts" in result.output and "1 seeds, 0 failed" in result.output


def test_command_refuses_two_scenarios():
    result = CliRunner().invoke(sim, ["--table", "--nodes", "4"])
    assert "--nodes and --table are different simulations" in result.output


def test_command_says_how_to_replay_a_failure():
    with mock.patch.object(Memory, "reserve", reserve_without_room):
        result = CliRunner().invoke(sim, ["--seed", "0", "--count", "2"])
    assert result.exit_code == 1
    assert re.search("meshmoe sim --seed [01] --verbose", result.output)
    assert "S3" in result.output
