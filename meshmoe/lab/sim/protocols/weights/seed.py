"""Simulate one seed: form a mesh, inject faults, heal them, and check that it settles with no invariant broken."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.lab.sim import InvariantError, Outcome
from meshmoe.lab.sim.protocols.firewalls import draw_firewalls
from meshmoe.lab.sim.protocols.weights.checker import Checker
from meshmoe.lab.sim.protocols.weights.faults import Chaos, FaultRates, Plans, draw_rates
from meshmoe.lab.sim.protocols.weights.liveness import Settling
from meshmoe.lab.sim.protocols.weights.world import Machine, WeightsWorld
from meshmoe.lab.sim.protocols.world import Say
from meshmoe.mesh.custody.rule import CustodyRule

_PLANNED_SHARE = 0.3
_AGREED_SHARE = 0.08
"""The share of seeds with arbitrary random plans, and the share in which nodes run the real planner."""

_FORM_S = 12.0
_FAULTS_S = 45.0
_STABLE_S = 5.0
_LOOK_S = 0.5


def run_seed(seed: int, say: Say = None, *, rule: CustodyRule | None = None) -> Outcome:
    """Run one seed from beginning to end.

    Args:
        seed: Everything random comes from it.
        say: Receives the event log, line by line.
        rule: The custody rule; only tests give another one.

    Raises:
        InvariantError: An invariant is broken; the message says what happened.
    """
    rng = Random(f"meshmoe {seed}")
    rates = draw_rates(rng)
    world = _world(rng, rates, say)
    world.rule = rule
    world.firewalls = draw_firewalls(seed, list(world.machines))
    links = ""
    if world.firewalls is not None:
        rates = replace(rates, stays_down=0.0)  # The links must connect the nodes that run at the end.
        links = f"; {world.firewalls}"
    world.note(f"seed {seed}: {len(world.machines)} nodes, {len(world.expert_bytes)} experts, {rates}{links}")
    chaos = Chaos(world, Checker(world), rates, Random(rng.random()))
    plans_rng = Random(f"meshmoe plans {seed}")  # a separate generator, so that regression seeds keep their faults
    if plans_rng.random() < _PLANNED_SHARE:
        chaos.plans = Plans(world, plans_rng)
    else:
        world.plans = plans_rng.random() < _AGREED_SHARE / (1 - _PLANNED_SHARE)
    with world.running():
        _form(world, rng)
        chaos.run(_FAULTS_S)
        return world.outcome(**_settle(world, chaos))


def _world(rng: Random, rates: FaultRates, say: Say) -> WeightsWorld:
    """Create machines of unequal size that together hold the model one to three times, or rarely less than once."""
    layers, per_layer = rng.choice(((1, 4), (1, 8), (2, 3), (2, 6), (2, 10)))
    size_bytes = rng.choice(((300_000,), (2_500_000,), (1_000_000, 1_600_000)))
    expert_bytes = {
        ExpertId(layer, index): size_bytes[layer % len(size_bytes)]
        for layer in range(layers)
        for index in range(per_layer)
    }
    names = [NodeId(f"n{i}") for i in range(rng.choice((3, 3, 4, 4, 5, 6, 7)))]
    plenty = rng.choice((0.8, 1.3, 2.2, 2.2, 3.0))
    share_bytes = sum(expert_bytes.values()) * plenty / len(names)
    machines = {
        name: Machine(
            int(share_bytes * rng.uniform(0.8, 1.5)),
            1.0 + rng.uniform(-rates.skew, rates.skew),
            rng.uniform(-3600.0, 3600.0),
        )
        for name in names
    }
    return WeightsWorld(rng, expert_bytes, machines, say)


def _form(world: WeightsWorld, rng: Random) -> None:
    """Start the nodes one after another on a healthy network. The first one has the checkpoint."""
    for i, name in enumerate(world.machines):
        world.start(name, world.new_disk(whole_model=i == 0 or rng.random() < 0.3))
        world.clock.run_until(world.clock.now + rng.choice((0.0, 0.3, 2.0)))
    end_s = _FORM_S + world.clock.now
    while world.clock.now < end_s:
        world.run_until(world.clock.now + _LOOK_S)


def _settle(world: WeightsWorld, chaos: Chaos) -> dict[str, float]:
    """End all faults and wait for every liveness condition to hold."""
    chaos.heal()
    settling = Settling(world)
    while not settling.is_over(_STABLE_S):
        world.clock.run_until(world.clock.now + _LOOK_S)
        chaos.restart_all()
        if chaos.plans is not None:
            chaos.plans.keep_up()
        world.look()
        problem = settling.problem()
        if problem is not None:
            raise InvariantError(problem)
        world.is_quiet = settling.is_quiet
    return settling.held_since_s
