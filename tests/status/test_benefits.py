"""The sentences on what each machine adds, and on what the last move saved."""

import time

import pytest
from msgspec.structs import replace

from meshmoe.mesh.gossip.values import PlanMove
from meshmoe.status.benefits import add_benefits, describe_move
from meshmoe.status.findings import findings_of
from meshmoe.status.weights import MoveStatus, PlacementStatus
from tests.api.scripted import ScriptedService

HALVES = [[[0]] * 4, [[1]] * 4]
COPIES = [[[0, 1]] * 4, [[0]] * 4]


def mesh(holders, **second):
    status = ScriptedService().status()
    status.peers[1] = replace(status.peers[1], **{"node": "b", "state": "alive", **second})
    status.coverage = replace(status.coverage, covered=8, holders_by_layer=holders)
    status.placement = PlacementStatus(
        rule="exchange", plan_version=1, quiet=True, settled=1, decision_ms_max=0.0, exchanges=[]
    )
    status.placement.first_token_s = 10.0
    status.placement.tokens_per_s = 24.0
    add_benefits(status)
    return status


@pytest.mark.parametrize(
    ("holders", "fields", "text"),
    [
        (
            HALVES,
            {"short_bytes_without": 6 << 30, "tokens_per_s_without": 10.0, "first_token_s_without": 13.0},
            "adds memory (the others alone would be 6.00 GiB short), 2.4× in decode, 1.3× in prefill",
        ),
        (
            HALVES,
            {"tokens_per_s_without": 1.0, "first_token_s_without": 99.0},
            "holds experts of layer 1 that the others could take over",
        ),
        (
            COPIES,
            {"tokens_per_s_without": 23.9, "first_token_s_without": 17.0},
            "adds 1.7× in prefill, a second copy of 50% of the experts",
        ),
        (
            COPIES,
            {"standby": "it is slow"},
            "adds a second copy of 50% of the experts, but no speed, because it is slow",
        ),
        (HALVES, {"standby": "it was slow"}, "holds experts of layer 1 that the others could take over"),
        (COPIES, {"state": "dead"}, ""),
    ],
)
def test_what_a_machine_adds(holders, fields, text):
    assert mesh(holders, **fields).peers[1].adds == text


@pytest.mark.parametrize(
    ("move", "text"),
    [
        (PlanMove(24_000_000, 6_000_000, 2 << 20), "saves about 18 ms per token (75%) by moving 2.00 MiB"),
        (PlanMove(1000, 1010, 2 << 20), "saves no time, but adds second copies or frees memory by moving 2.00 MiB"),
        (PlanMove(1000, 1000, 0), "saves no time, but frees memory without moving weights"),
        (PlanMove(0, 0, 2 << 20), "gave all weights a holder by moving 2.00 MiB"),
    ],
)
def test_what_a_move_saves(move, text):
    assert describe_move(move) == text


def test_the_findings_have_both():
    status = mesh(HALVES, short_bytes_without=6 << 30)
    status.placement.last_move = MoveStatus(at_s=int(time.time()) - 200, text="saves much")
    found = [(finding.topic, finding.text) for finding in findings_of(status)]
    assert ("Machines", "b adds memory (the others alone would be 6.00 GiB short)") in found
    assert ("Last move", "3 min ago: saves much") in found
