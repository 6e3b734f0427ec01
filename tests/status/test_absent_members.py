"""Real nodes remember their members across a restart, and give one answer to whether they serve."""

import pytest
import trio

from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.state.paths import CUSTODY_FILE, ROSTER_FILE
from meshmoe.status.findings import findings_of
from tests.node.local.support import client_of, in_trio
from tests.node.support import GREEDY, open_test_mesh, written

pytestmark = pytest.mark.slow


async def until(condition):
    with trio.fail_after(120):
        while not condition():
            await trio.sleep(0.05)


def row(node, name):
    return next((peer for peer in node.status().peers if peer.node == name), None)


def findings(node):
    return " ".join(f"{finding.topic} {finding.text}" for finding in findings_of(node.status()))


async def restart_without_claims(mesh, node, peers=()):
    """Restart a stopped node as if it had never had an expert in custody, which depends on timing in a small mesh."""
    (node.settings.state_dir / CUSTODY_FILE).unlink(missing_ok=True)
    return await mesh.add(node.settings.node, None, 0.3, cache_dir=node.settings.cache_dir, peers=peers)


@pytest.mark.parametrize("has_peer_option", [False, True])
@in_trio
async def test_after_a_power_cut_everything_names_the_machine_that_is_still_off(tiny, tmp_path, has_peer_option):
    async with open_test_mesh(tmp_path) as mesh:
        cellar = await mesh.add("cellar", tiny(), 1.0)
        attic = await mesh.add("attic", None, 0.3, cache_dir=tmp_path / "attic-cache")
        await mesh.settle()
        await until(lambda: "cellar" in attic.network.peers.roster.records)
        await until(lambda: row(attic, "cellar").switch_off == "service")
        assert row(attic, "attic").switch_off in ("nothing", "speed")
        assert "Keep on cellar: the others cannot hold the model; add a machine" in findings(attic)
        digest = cellar.status().model.digest
        await mesh.remove(attic)
        await mesh.remove(cellar)

        attic = await restart_without_claims(mesh, attic, attic.settings.peers if has_peer_option else ())
        client = await client_of(attic, mesh)
        status = attic.status()
        assert status.model.digest == digest
        reason = "only cellar (last seen "
        assert not status.serving.ready and reason in status.serving.reason
        assert row(attic, "cellar").needed_experts == status.custody.absent_total > 0
        assert "Absent cellar, last seen" in findings(attic)
        for response in (await client.get("/health"), await client.post("/v1/completions", json={"prompt": "The"})):
            assert response.status_code == 503 and reason in response.text
        assert "meshmoe_ready 0.0" in (await client.get("/metrics")).text
        await until(lambda: attic.network.peers.lost)
        assert attic.status().custody.lost_total == 0

        assert (await client.post("/mesh/forget", json={"node": "celar"})).status_code == 404
        assert (await client.post("/mesh/forget", json={"node": "attic"})).status_code == 409
        refusal = (await client.post("/mesh/forget", json={"node": "cellar"})).json()["error"]
        assert refusal["code"] == "member_needed" and "that no running node has" in refusal["message"]
        assert row(attic, "cellar") is not None
        assert "warning" in (await client.post("/mesh/forget", json={"node": "cellar", "force": True})).json()
        assert row(attic, "cellar") is None and attic.status().custody.lost_total > 0
        with pytest.raises(ExpertUnavailableError, match="no known member had them"):
            await written(attic, (1, 2), GREEDY)

        await mesh.remove(attic)
        attic = await restart_without_claims(mesh, attic)
        assert row(attic, "cellar") is None
        assert attic.status().model.digest == digest

        await mesh.add("cellar", tiny(), 1.0)
        await until(lambda: attic.status().serving.ready)
        assert await written(attic, (1, 2), GREEDY)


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


@in_trio
async def test_a_leaving_node_says_first_what_the_others_lack(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 0.6)
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        await until(lambda: row(b, "b").short_bytes_without)
        async with b.leave() as steps:
            first, *_ = [step async for step in steps]
        assert first.is_warning and first.text.startswith("warning: without b, the others lack ")
        await until(lambda: row(a, "b") is None or row(a, "b").state == "left")
        async with a.leave() as steps:
            assert not [step async for step in steps if step.is_warning], "no other node is affected"
