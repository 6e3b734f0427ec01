"""A node publishes, and plans with, the speeds of its source."""

import pytest
import trio

from meshmoe.core.config import LinkShape
from meshmoe.node.measure.speeds import SpeedSource
from tests.node.speeds import FixedSpeeds
from tests.node.support import open_test_mesh
from tests.sharing.remote.kv.support import until


def published(node, name):
    return node.network.gossip.view.nodes[name].info


@pytest.mark.slow
def test_a_node_measures_itself_and_its_links(tmp_path, tiny):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            a, b = [await mesh.add(name, tiny(), 1.0, SpeedSource()) for name in "ab"]
            with trio.fail_after(120):
                await mesh.settle()
                await until(lambda: published(a, "b").read_bytes_per_s and a.network.peers.link_s("b"))
            assert published(a, "b").expert_call_us > 0
            assert published(a, "b").expert_rows_per_s > 0
            assert published(a, "b").cpu_kind == published(a, "a").cpu_kind == SpeedSource().cpu_kind(1)
            assert b.worker.engine.backend.routes.prefill_token_s > 0

    trio.run(main)


def test_the_planner_sees_the_classes_of_the_fixed_speeds(tmp_path, tiny):
    link = LinkShape(rtt_s=0.004, rate_bytes_per_s=1e7)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", tiny(), 1.0, FixedSpeeds(2e9, links={"b": link}))
            await mesh.add("b", tiny(), 1.0, FixedSpeeds(8e9))
            with trio.fail_after(120):
                await mesh.settle()
                await until(lambda: all((info := published(a, name)) and info.read_bytes_per_s for name in "ab"))
            return a.worker.placement.planner_view().graph

    graph = trio.run(main)
    assert {name: 1 / machine.read_s for name, machine in graph.nodes("box")} == pytest.approx(
        {"a": 2e9, "b": 8e9}, rel=0.23
    )
    assert graph.edges["a", "b"] == pytest.approx({"rtt_s": 0.004, "rate_bytes_per_s": 1e7}, rel=0.23)


def test_a_node_of_a_test_mesh_is_ready_when_added_and_has_fixed_speeds(tmp_path, tiny):
    """Otherwise other tests would race with its start, and their routes would follow the machine's load."""

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", tiny(), 1.0)
            node.shared.require_ready()
            with trio.fail_after(120):
                await until(lambda: (info := published(node, "a")) and info.read_bytes_per_s)
            return published(node, "a").read_bytes_per_s

    assert trio.run(main) == pytest.approx(FixedSpeeds().memory_bytes_per_s)
