"""Nodes that start without a shared model."""

import shutil

import pytest

from meshmoe.core.errors import MeshmoeError
from meshmoe.node import attachment
from meshmoe.node.handshake import RefusedError
from meshmoe.state.paths import download_dirs
from tests.node.local.serving_support import loaded, until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow


async def listed(client):
    return [model["id"] for model in (await client.get("/v1/models")).json()["data"]]


@in_trio
async def test_a_node_without_a_model_lists_runs_and_remembers_models(tiny, tmp_path):
    models = tmp_path / "models"
    by_path = shutil.copytree(tiny(seed=2), tmp_path / "mine")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=models)
        client = await client_of(node, mesh)
        assert (node.phase, node.status().model, node.status().serving.ready) == ("idle", None, True)
        for path in ("/", "/health", "/metrics", "/mesh/models", "/api/tags", "/api/ps"):
            assert (await client.get(path)).status_code == 200, path
        assert await listed(client) == ["edge-12m"]
        refused = await complete(client, "default")
        assert (refused.status_code, "meshmoe pull" in refused.text) == (404, True)

        install(tiny(seed=1), models, "Org/Small")
        small = tokens_of(await complete(client, "small"))
        assert tokens_of(await complete(client, "default")) == small
        assert (await client.request("DELETE", "/api/delete", json={"model": "default"})).status_code == 409
        place = (await client.post("/mesh/place", json={"path": str(by_path)})).json()
        assert (place["model"], place["place"], loaded(node)) == ("mine", "here", ["Org/Small"])
        mine = tokens_of(await complete(client, "mine"))
        assert mine != small
        assert (await client.post("/mesh/place", json={"path": str(tmp_path / "none")})).status_code == 400
        assert (await client.get("/v1/models/mine")).json()["max_model_len"] == node.models.status()[-1].context_tokens
        assert "mine" in [model["name"] for model in (await client.get("/mesh/models")).json()["catalog"]]
        await until(lambda: node.models.default_name == "mine")
        await mesh.remove(node)

        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=models, socket_path=tmp_path / "2.sock")
        client = await client_of(node, mesh)
        assert await listed(client) == ["mine", "Org/Small"]
        assert tokens_of(await complete(client, "")) == mine
        await mesh.remove(node)
        node = await mesh.add("a", None, 1.0, models_dir=models)  # as `meshmoe join` without arguments
        assert node.shared.model_name == "mine"
        await mesh.remove(node)

        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=models, socket_path=tmp_path / "3.sock")
        client = await client_of(node, mesh)
        shutil.rmtree(by_path)
        await node.models.refresh()
        gone = await complete(client, "default")
        assert (gone.status_code, "Org/Small" in gone.text) == (404, True)


@in_trio
async def test_a_node_without_a_model_answers_for_the_bundled_one(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models")
        client = await client_of(node, mesh)
        assert [model["name"] for model in (await client.get("/api/tags")).json()["models"]] == ["edge-12m"]
        install(tiny(seed=1), tmp_path / "models", "Org/Small")
        assert await listed(client) == ["Org/Small"]
        assert tokens_of(await complete(client, "edge-12m:latest"))
        assert (loaded(node), node.phase) == (["edge-12m"], "idle")


@in_trio
async def test_the_last_shared_model_of_a_lone_node_becomes_its_default_or_may_be_deleted(tiny, tmp_path):
    path = shutil.copytree(tiny(), tmp_path / "before")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", path, 1.0)
        expected = tokens_of(await complete(await client_of(node, mesh), "default"))
        await mesh.remove(node)
        node = await mesh.add("a", None, 1.0, no_model=True, socket_path=tmp_path / "2.sock")
        assert tokens_of(await complete(await client_of(node, mesh), "default")) == expected
        assert node.phase == "idle"

        await node.shared.commands.use(path)
        await mesh.remove(node)
        node = await mesh.add("a", None, 1.0, no_model=True)
        assert (node.phase, node.shared.model_name) == ("serving", "before")
        await mesh.remove(node)
        shutil.rmtree(path)
        node = await mesh.add("a", None, 1.0, no_model=True)
        assert node.phase == "idle"


@in_trio
async def test_a_plain_start_does_without_a_download_that_has_been_deleted(tiny, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    path = shutil.copytree(tiny(), download_dirs()[0] / "tried")
    async with open_test_mesh(tmp_path) as mesh:
        await mesh.remove(await mesh.add("a", path, 1.0))
        shutil.rmtree(path)
        for _ in range(2):
            node = await mesh.add("a", None, 1.0)
            assert node.phase == "idle"
            await mesh.remove(node)


@in_trio
async def test_a_mesh_without_a_model_forwards_restarts_and_then_shares_one(tiny, tmp_path, monkeypatch):
    models = tmp_path / "models"
    small = install(tiny(seed=1), models, "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", None, 0.7, no_model=True, models_dir=models)
        b = await mesh.add("b", None, 0.7)
        await until(lambda: [peer.state for peer in a.status().peers] == ["alive", "alive"])
        await mesh.remove(b)
        b = await mesh.add("b", None, 0.7, peers=())
        assert b.phase == "idle"
        await client_of(a, mesh)
        client = await client_of(b, mesh)
        await until(b.models.status)
        answer = await complete(client, "small")
        assert answer.headers["x-meshmoe-node"] == "a"
        assert (await client.post("/mesh/place", json={"model": "small"})).json()["place"] == "peer"

        with monkeypatch.context() as patch:
            patch.setattr(attachment, "load_for_node", lambda *_: 1 / 0)
            with pytest.raises(MeshmoeError, match="cannot share"):
                await a.shared.commands.use(small)
            await until(lambda: all(node.phase == "idle" and len(node.network.peers.serving()) for node in (a, b)))
        assert tokens_of(await complete(client, "small")) == tokens_of(answer)

        await a.shared.commands.use(small)
        await until(lambda: b.worker is not None and b.status().serving.ready)
        assert tokens_of(await complete(client, "default")) == tokens_of(answer)


@in_trio
async def test_a_newcomer_with_a_model_is_told_that_the_mesh_has_none(tiny, tmp_path):
    with pytest.RaisesGroup(pytest.RaisesExc(RefusedError, match="join without --model"), flatten_subgroups=True):
        async with open_test_mesh(tmp_path) as mesh:
            await mesh.add("a", None, 1.0, no_model=True)
            await mesh.add("b", tiny(), 1.0)


@in_trio
async def test_a_member_runs_its_own_models_while_it_waits_for_its_mesh(tiny, tmp_path):
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        desk = await mesh.add("desk", tiny(), 1.0)
        laptop = await mesh.add("laptop", None, 0.4)
        for node in (laptop, desk):
            await mesh.remove(node)
        shutil.rmtree(tmp_path / "laptop" / "models")
        laptop = mesh.start("laptop", None, 0.4, no_model=True, models_dir=tmp_path / "models")
        await until(lambda: laptop.phase == "joining")
        client = await client_of(laptop, mesh)
        assert tokens_of(await complete(client, "small"))
        assert [model["name"] for model in (await client.get("/api/ps")).json()["models"]] == ["Org/Small"]
        await until(lambda: laptop.shared.waits_for_mesh)
        for name in ("default", tiny().name):
            assert "waits for its mesh" in (await complete(client, name)).text
        assert await listed(client) == ["Org/Small"]
        assert [model["name"] for model in (await client.get("/api/tags")).json()["models"]] == ["Org/Small"]
        assert "meshmoe pull" in (await complete(client, "org/new")).text


@in_trio
async def test_the_history_counts_the_requests_for_a_model_that_is_not_shared(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.node.serving.history._SAMPLE_INTERVAL_S", 0.1)
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models")
        await complete(await client_of(node, mesh), "small")
        await until(lambda: any(sample.rounds_per_token == 0 for sample in node.history()))
        assert any(sample.tokens_per_s for sample in node.history())
