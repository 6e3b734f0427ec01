"""Shared models take turns on real nodes, keep their names, and stop being shared."""

import shutil

import pytest
import trio
from click.testing import CliRunner

from meshmoe.cli.main import cli
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, complete, in_trio, tokens_of
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("changes", [4, pytest.param(20, marks=pytest.mark.soak)])
@in_trio
async def test_two_shared_models_alternate_without_moving_weights(tiny, tmp_path, changes):
    day = shutil.copytree(tiny(), tmp_path / "day")
    night = shutil.copytree(tiny(seed=1), tmp_path / "night")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", day, 0.6)
        b = await mesh.add("b", None, 0.6)
        await mesh.settle()
        here = await client_of(a, mesh)
        there = await client_of(b, mesh)
        expected = {"day": tokens_of(await complete(there, "day"))}
        await a.shared.commands.use(night)
        await until(lambda: b.shared.model_name == "night" and b.worker is not None)
        await mesh.settle()
        expected["night"] = expected["default"] = tokens_of(await complete(there, "default"))
        assert [model["id"] for model in (await there.get("/v1/models")).json()["data"]] == ["night", "day"]
        before = [(node.unit_server.sent_bytes, node.network, node.generation) for node in (a, b)]

        async def ask(client, name):
            assert tokens_of(await complete(client, name)) == expected[name]

        async def watch():
            while True:
                status = a.status()
                assert not status.serving.ready or [peer.state for peer in status.peers] == ["alive", "alive"]
                await trio.sleep(0.02)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            for _ in range(changes // 2):
                await ask(there, "day")
                await ask(here, "default")
            nursery.cancel_scope.cancel()
        async with trio.open_nursery() as nursery:
            for client, name in ((here, "day"), (there, "night"), (there, "day")):
                nursery.start_soon(ask, client, name)
        assert [(node.unit_server.sent_bytes, node.network, node.generation) for node in (a, b)] == before
        assert a.shared.changes > changes

        for name, left in (("night", ["day"]), ("day", [])):
            command = ["model", "unshare", name, "--socket", str(b.settings.socket_path)]
            result = await trio.to_thread.run_sync(CliRunner().invoke, cli, command)
            assert result.output == f"the mesh no longer shares {name}\n"
            await until(lambda left=left: [model.name for model in a.status().shared_models] == left)
            assert (await complete(there, name)).status_code == 404
        await until(lambda: (a.phase, b.phase) == ("idle", "idle"))
        assert (await there.request("DELETE", "/mesh/model", json={"name": "day"})).status_code == 404


@in_trio
async def test_the_status_and_a_departure_cover_a_model_that_waits_for_its_turn(tiny, tmp_path):
    day = shutil.copytree(tiny(), tmp_path / "day")
    night = shutil.copytree(tiny(seed=1), tmp_path / "night")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", day, 1.0)
        expected = tokens_of(await complete(await client_of(a, mesh), "day"))
        await a.shared.commands.use(night)
        b = await mesh.add("b", night, 1.0)
        await mesh.settle()
        await until(lambda: [peer.turn_needs for peer in b.status().peers] == [{}, {"day": "files"}])
        needed = b.status().peers[1]
        assert (needed.switch_off, "only copy of weights of day" in needed.switch_off_note) == ("models", True)

        async with a.leave() as steps:
            shown = [step async for step in steps]
        assert [step.remaining for step in shown if step.text == "experts of day handed over"][-1] == 0
        assert not [step for step in shown if step.is_warning]
        await mesh.remove(a)
        assert tokens_of(await complete(await client_of(b, mesh), "day")) == expected


@in_trio
async def test_a_request_waits_for_a_node_that_is_starting(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        node = mesh.start("a", tiny(), 1.0)
        client = await client_of(node, mesh)
        assert (await complete(client, "default")).status_code == 200


@in_trio
async def test_a_model_from_the_hubs_cache_has_its_full_name_on_every_node(tiny, tmp_path):
    files = shutil.copytree(tiny(), tmp_path / "hub/models--acme--mine/snapshots" / ("0" * 40))
    async with open_test_mesh(tmp_path) as mesh:
        await mesh.add("a", files, 1.0)
        b = await mesh.add("b", None, 1.0)
        assert (await b.models.select("acme/mine")).is_mesh_model


@in_trio
async def test_a_sleeping_model_follows_an_update_of_its_files(tiny, tmp_path):
    files = shutil.copytree(tiny(), tmp_path / "mine")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", files, 1.0, shared_keep_alive_s=0.0)
        client = await client_of(node, mesh)
        old = tokens_of(await complete(client, "mine"))
        await until(lambda: node.phase == "asleep")
        for file in tiny(seed=1).iterdir():
            shutil.copyfile(file, tmp_path / "incoming").replace(files / file.name)
        assert tokens_of(await complete(client, "mine")) != old
        assert [model.name for model in node.status().shared_models] == ["mine"]
