"""The status says why a mesh is slow, and names nothing while it is not."""

import pytest
from msgspec.structs import replace

from meshmoe.node.measure.cpu_contention import SAMPLES, CpuContention, CpuTimes, read_cpu_times
from meshmoe.status.groups import GroupsStatus, GroupStatus
from meshmoe.status.schema import LinkStatus, PlacementStatus
from meshmoe.status.slowdowns import find_slowdowns
from tests.api.scripted import ScriptedService


def mesh(**of_b):
    """Return the status of node a, which decodes 30 tokens/s with one round trip to b for each."""
    status = ScriptedService().status()
    status.peers[1] = replace(status.peers[1], **{"node": "b", "state": "alive", **of_b})
    status.links = [LinkStatus(nodes=("a", "b"), rate_bytes_per_s=12.5e6)]
    status.serving.rounds_per_token = 1.0
    status.serving.decode_tokens_per_s = 30.0
    return status


@pytest.mark.parametrize(
    ("of_b", "texts"),
    [
        ({}, []),
        ({"loading_bytes": 9 << 20, "loading_bytes_per_s": 9 << 20}, []),
        ({"loading_bytes": 1 << 30}, ["slower until experts are loaded on b (1.00 GiB to go, slowest: b)"]),
        (
            {"loading_bytes": 110 << 20, "loading_bytes_per_s": 11 << 20, "state": "joining"},
            [
                (
                    "slower until weights are loaded on b (110 MiB to go at 11.0 MiB/s, about 10 s left, slowest: b, "
                    "limited by a link of 100 Mbit/s)"
                )
            ],
        ),
        ({"loading_bytes": 1 << 30, "state": "dead"}, []),
        ({"paged_bytes": 1 << 30}, ["1.00 GiB of experts are paged from disk on b, which is slower"]),
        (
            {"loading_bytes": 1 << 30, "loading_bytes_per_s": 9, "disk_problem": "the disk is full"},
            ["b cannot load some experts: the disk is full"],
        ),
        ({"rtt_ms": 4.0}, []),
        ({"rtt_ms": 12.0}, ["tokens wait for the slow link to b (12 ms round trip, 500 Mbit/s)"]),
        ({"rate_bytes_per_s": 1.25e6}, ["tokens wait for the slow link to b (1.25 ms round trip, 10 Mbit/s)"]),
        ({"rtt_ms": 12.0, "rtt_min_ms": 9.0}, ["tokens wait for the slow link to b (12 ms round trip, 500 Mbit/s)"]),
        (
            {"rtt_ms": 12.0, "rtt_min_ms": 0.25, "rate_bytes_per_s": 1e9},
            ["b answers in 12 ms though its link allows 250 us: a CPU or the network is busy"],
        ),
        ({"rtt_ms": 12.0, "expert_calls": 0}, []),
        ({"rtt_ms": 12.0, "cpu_taken_percent": 50}, ["other programs keep the CPU busy on b"]),
        ({"cpu_taken_percent": 50, "experts_held": 0}, []),
    ],
)
def test_causes(of_b, texts):
    assert [one.text for one in find_slowdowns(mesh(**of_b))] == texts


def test_paging_is_still_named_when_the_plan_prefers_it_to_a_standby():
    status = mesh(standby="its link is slow")
    status.peers[0].paged_bytes = 1 << 30
    status.placement = PlacementStatus(
        rule="exchange", plan_version=1, quiet=True, settled=1, decision_ms_max=0, exchanges=[]
    )
    (found,) = find_slowdowns(status)
    assert (found.cause, found.nodes) == ("paging", [status.node])
    assert found.text.endswith("but faster than using the other nodes")


def test_a_group_suffers_from_a_link_that_a_pipeline_would_tolerate():
    status = mesh(rtt_ms=4.0)
    status.groups = GroupsStatus(groups=[GroupStatus(members=["b", "a"], layers="0-3")])
    assert [(one.cause, one.nodes) for one in find_slowdowns(status)] == [("link", ["b"])]


@pytest.mark.parametrize(("others_cores", "percent"), [(0.0, 0), (2.0, 0), (3.0, 0), (5.0, 50), (8.1, 100)])
def test_other_programs_count_once_they_take_the_cores_of_compute_threads(others_cores, percent):
    cpu = CpuContention(threads=6)
    for second in range(SAMPLES):
        assert not cpu.taken_percent
        cpu.note(CpuTimes(second, 8, second * others_cores))
    assert cpu.taken_percent == percent


def test_the_counters_of_this_system_can_be_read():
    assert read_cpu_times().cores >= 1
