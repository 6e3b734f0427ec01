"""Real nodes remember their members across a restart, and give one answer to whether they serve."""

import pytest
import trio

from meshmoe.node.cluster.roster_driver import ROSTER_FILE
from tests.node.local.support import in_trio
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow


async def until(condition):
    with trio.fail_after(120):
        while not condition():
            await trio.sleep(0.05)


def row(node, name):
    return next((peer for peer in node.status().peers if peer.node == name), None)


@in_trio
async def test_a_member_that_has_left_is_not_missed_after_a_restart(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0)
        b = await mesh.add("b", None, 0.5)
        await mesh.settle()
        await until(lambda: "b" in a.network.peers.roster.records)
        async with b.leave() as steps:
            async for _ in steps:
                pass
        await mesh.remove(b)
        await until(lambda: a.network.peers.roster.has_forgotten("b", b.generation))
        await mesh.remove(a)
        assert row(await mesh.add("a", tiny(), 1.0), "b") is None


@pytest.mark.parametrize("content", [b"", b"\xc1 not msgpack", b"\x91\x91\x01"])
@in_trio
async def test_a_damaged_roster_costs_only_a_warning(tiny, tmp_path, caplog, content):
    (tmp_path / "a").mkdir(mode=0o700)
    (tmp_path / "a" / ROSTER_FILE).write_bytes(content)
    async with open_test_mesh(tmp_path) as mesh:
        assert (await mesh.add("a", tiny(), 1.0)).status().serving.ready
    assert f"{ROSTER_FILE} cannot be read (it is damaged)" in caplog.text
