"""Real nodes agree on a plan, and write the same tokens before, during and after; two sites keep theirs to
themselves."""

import itertools

import pytest
import trio

from meshmoe.model.bundled import bundled_model_dir
from meshmoe.planning.topology import LINK_PRESETS
from meshmoe.transport.emulation.links import open_impaired_transport
from tests.model.store.stores import map_small_experts
from tests.node.support import GREEDY, SEEDED, open_test_mesh, written, written_alone

PROMPT = (120, 87, 400, 900, 33)


@pytest.mark.slow
def test_a_mesh_serves_while_nodes_come_die_and_leave_and_no_token_changes(tmp_path):
    async def live():
        texts, serves_s = [], []

        async def write(nodes):
            for node in nodes:
                texts.append((await written(node, PROMPT, GREEDY), await written(node, PROMPT, SEEDED)))

        async with open_test_mesh(tmp_path) as mesh:
            for name in ("ant", "bee", "cat"):
                await mesh.add(name, bundled_model_dir(), 0.6)
            began_s = trio.current_time()
            await mesh.settle()
            serves_s.append(trio.current_time() - began_s)
            await write(mesh.nodes)
            status = mesh.nodes[0].status()
            ant, bee, cat = mesh.nodes
            bee.stop()  # without a word
            began_s = trio.current_time()
            await write([ant, cat])
            await mesh.settle(ant, cat)
            serves_s.append(trio.current_time() - began_s)
            dan = await mesh.add("dan", bundled_model_dir(), 0.6)
            await mesh.settle(ant, cat, dan)
            async with ant.leave() as steps:
                async for _ in steps:
                    pass
            await mesh.settle(cat, dan)
            await write([cat, dan])
            return texts, serves_s, status

    texts, serves_s, status = trio.run(live)
    expected = tuple(trio.run(written_alone, bundled_model_dir(), [PROMPT], (GREEDY, SEEDED)))
    assert set(map(repr, texts)) == {repr(expected)}
    assert max(serves_s) < 90, "a start takes seconds, and a death is found out after five"
    assert (
        status.placement.rule == "exchange" and status.placement.plan_version >= 1 and status.placement.expected_ms > 0
    )
    assert status.placement.exchanges[0].partner is None and len(status.placement.exchanges[0].adds) > 100


@pytest.mark.slow
def test_a_request_that_arrives_while_experts_are_loaded_again_waits_for_them(tmp_path):
    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            ant = await mesh.add("ant", bundled_model_dir(), 1.0)
            await mesh.settle()
            pool = ant.worker.pool
            weights = {expert: pool.get(expert) for expert in list(pool.experts())}
            for expert in weights:
                pool.evict(expert)
            assert ant.status().serving.ready, "the request below is served"

            async def restore():
                while not ant.worker.engine.stats().active:
                    await trio.sleep(0.01)
                for expert, loaded in weights.items():
                    pool.add(expert, loaded)

            mesh.nursery.start_soon(restore)
            return await written(ant, PROMPT, GREEDY)

    assert [trio.run(live)] == trio.run(written_alone, bundled_model_dir(), [PROMPT], [GREEDY])


@pytest.mark.slow
def test_tokens_of_two_sites_do_not_cross_the_line_between_them(tmp_path):
    sites = {"ann": 0, "art": 0, "bea": 1, "bob": 1}
    near, far = LINK_PRESETS["lan"], LINK_PRESETS["wan"]

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            for name, site in sites.items():
                links = {peer: near if there == site else far for peer, there in sites.items() if peer != name}
                await mesh.add(name, bundled_model_dir(), 0.62, links=links, emulate=open_impaired_transport)
            with trio.fail_after(240):
                while not all(map(stays, mesh.nodes)):
                    await trio.sleep(0.2)
            await mesh.settle()
            assert all([await written(node, PROMPT, GREEDY) for node in mesh.nodes])

    def stays(node):
        """Whether all layers of a node's passes are computed on its site, and some by its neighbour."""
        way = {span.node for span in itertools.chain(*node.worker.client.pipelines)}
        return way and {sites[name] for name in way} == {sites[node.settings.node]}

    trio.run(live)


@pytest.mark.slow
def test_a_node_with_too_little_memory_serves_from_its_disk_until_another_one_comes(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)

    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            first = await mesh.add("first", bundled_model_dir(), 0.4)
            await mesh.settle()
            texts, held = [await written(first, PROMPT, GREEDY)], [len(first.worker.pool.experts())]
            coverage = first.status().coverage
            assert (coverage.missing_bytes, coverage.paged_bytes) == (0, round(0.6 * 256 * 73728))
            second = await mesh.add("second", bundled_model_dir(), 0.8)
            assert second.status().coverage.paged_bytes == 0
            with trio.fail_after(60):
                while first.worker.pool.used_bytes > first.worker.custody.budget.memory_bytes:
                    await trio.sleep(0.2)
            await mesh.settle()
            texts += [await written(node, PROMPT, GREEDY) for node in (first, second)]
            return texts, [*held, len(first.worker.pool.experts())], first.status().peers[0].capacity_bytes

    texts, held, capacity_bytes = trio.run(live)
    (expected,) = trio.run(written_alone, bundled_model_dir(), [PROMPT], [GREEDY])
    assert texts == [expected] * 3
    assert held[0] == 256 and held[1] <= 0.4 * 256
    assert capacity_bytes == round(0.4 * 256 * 73728)
