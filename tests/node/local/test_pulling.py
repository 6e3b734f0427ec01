"""``/api/pull`` and ``/api/delete`` of a real node, against a local hub."""

import json
from functools import partial

import httpx2
import psutil
import pytest
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.client.answer import NO_TLS
from meshmoe.core.files import PACKED, cache_dir
from meshmoe.library.places import find_named
from tests.library.hub.hub_support import REPO, environment, open_hub
from tests.node.local.support import client_of, complete, in_trio, install
from tests.node.support import open_test_mesh


@pytest.mark.slow
@in_trio
async def test_a_model_is_pulled_used_and_deleted_and_only_a_pull_reaches_the_hub(tiny, tmp_path, monkeypatch):
    models = tmp_path / "data" / "meshmoe" / "models"
    with open_hub(tiny(seed=1)) as hub:
        for name, value in environment(hub, tmp_path / "target").items():
            monkeypatch.setenv(name, value)
        async with open_test_mesh(tmp_path) as mesh:
            client = await client_of(await mesh.add("a", tiny(), 1.0, models_dir=models), mesh)
            assert (await complete(client, REPO)).status_code == 404
            assert (await client.post("/api/pull", json={"model": f"https://example.com/{REPO}"})).status_code == 404
            assert hub.asked == []

            hub.stall_after_bytes, children = 50_000, set(psutil.Process().children())
            async with client.stream("POST", "/api/pull", json={"model": REPO}):
                await trio.to_thread.run_sync(hub.stalled.wait, 300)
                again = await client.post("/api/pull", json={"model": REPO, "stream": False})
                assert (again.status_code, (await complete(client, REPO)).status_code) == (409, 404)
                (child,) = set(psutil.Process().children()) - children
            await trio.to_thread.run_sync(partial(psutil.wait_procs, [child], timeout=60))
            assert not child.is_running()
            hub.stall_after_bytes = None
            hub.released.set()

            pulled = await client.post("/api/pull", json={"model": "", "name": f"hf.co/{REPO}:latest"})
            lines = [json.loads(line) for line in pulled.text.splitlines()]
            assert (lines[0], lines[-1]) == ({"status": "pulling manifest"}, {"status": "success"})
            assert lines[-2]["completed"] == lines[-2]["total"] > 50_000
            asked = len(hub.asked)
            assert (await complete(client, "Tiny-MoE")).json()["model"] == REPO
            assert len(hub.asked) == asked

            assert (await client.request("DELETE", "/api/delete", json={"model": "tiny-moe"})).status_code == 200
            assert (await complete(client, REPO)).status_code == 404
            missing = await client.post("/api/pull", json={"model": "org/missing"})
            assert "org/missing" in json.loads(missing.text.splitlines()[-1])["error"]
            assert list(models.iterdir()) == []


@pytest.mark.slow
@in_trio
async def test_the_page_lists_an_interrupted_download_and_counts_packed_copies(tiny, tmp_path, monkeypatch):
    async def listed():
        return next((one for one in (await client.get("/mesh/models")).json()["catalog"] if one["name"] == REPO), None)

    models = tmp_path / "data" / "meshmoe" / "models"
    with open_hub(tiny(seed=1)) as hub:
        for name, value in environment(hub, tmp_path / "target").items():
            monkeypatch.setenv(name, value)
        async with open_test_mesh(tmp_path) as mesh:
            client = await client_of(await mesh.add("a", tiny(), 1.0, models_dir=models), mesh)
            delete = partial(client.request, "DELETE", "/api/delete", json={"model": REPO})
            hub.stall_after_bytes = 50_000
            async with client.stream("POST", "/api/pull", json={"model": REPO}):
                await trio.to_thread.run_sync(hub.stalled.wait, 300)
                assert (await delete()).status_code == 409
                address = f"https://huggingface.co/{REPO}/tree/main"
                rows = (await client.get("/mesh/models", params={"name": address})).json()["catalog"]
                own = [(row["state"], row["asked_as"]) for row in rows if REPO in row["name"]]
                assert own == [("downloading", [address])]
            assert (await listed())["is_interrupted"]
            while (deleted := await delete()).status_code == 409:  # until the node has ended the download
                await trio.sleep(0.05)
            assert (deleted.status_code, await listed()) == (200, None)
            hub.stall_after_bytes = None
            hub.released.set()

            await client.post("/api/pull", json={"model": REPO, "stream": False})
            await complete(client, REPO)
            before = await listed()
            assert before["disk_bytes"] >= before["size_bytes"]
            (digest,) = find_named(REPO).digests
            packed = cache_dir() / PACKED / f"any-{digest[:16]}-other-1"
            packed.mkdir(parents=True)
            (packed / "trunk").write_bytes(bytes(1 << 20))
            assert (await listed())["disk_bytes"] >= before["disk_bytes"] + (1 << 20)


@pytest.mark.slow
@in_trio
async def test_a_model_can_be_deleted_as_soon_as_it_is_no_longer_shared(tiny, tmp_path, monkeypatch):
    async def states():
        models = (await client.get("/mesh/models")).json()["catalog"]
        return {model["full_name"]: model["state"] for model in models if "Org" in model["name"]}

    models = tmp_path / "data" / "meshmoe" / "models"
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    for seed, name in enumerate(("Org/X", "Org/Y")):
        install(tiny(seed=seed + 1), models, name)
    async with open_test_mesh(tmp_path) as mesh:
        client = await client_of(await mesh.add("a", None, 1.0, no_model=True, models_dir=models), mesh)
        for name in ("Org/X", "Org/Y"):
            assert '"done":true' in (await client.post("/mesh/model", json={"name": name, "may_sleep": True})).text
        assert await states() == {"Org-X": "waiting", "Org-Y": "loaded"}
        for name in ("Org/X", "Org/Y"):
            stopped = await client.request("DELETE", "/mesh/model", json={"name": name.replace("/", "-")})
            deleted = await client.request("DELETE", "/api/delete", json={"model": name})
            assert (stopped.status_code, deleted.status_code) == (200, 200), (stopped.text, deleted.text)
        assert await states() == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("allow_pull", "key", "sent", "status"),
    [
        (False, None, "any", 403),
        (True, None, "any", 200),
        (True, "k" * 32, "any", 401),
        (False, "k" * 32, "k" * 32, 200),
    ],
)
@in_trio
async def test_over_tcp_the_disk_changes_only_with_the_key_or_the_flag(
    tiny, tmp_path, monkeypatch, allow_pull, key, sent, status
):
    models = tmp_path / "data" / "meshmoe" / "models"
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    directory, downloads = install(tiny(seed=1), models, "Org/Small"), []

    async def download(name, _report, _socket_path):
        downloads.append(str(name))

    monkeypatch.setattr("meshmoe.api.pulling.download", download)
    async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as nursery:
        node = await mesh.add("a", tiny(), 1.0, models_dir=models, allow_pull=allow_pull)
        _, (_, port) = await nursery.start(partial(serve_api, node, tmp_path / "s", ("127.0.0.1", 0), api_key=key))
        options = {"headers": {"authorization": f"Bearer {sent}"}, "timeout": 300, "verify": NO_TLS, "trust_env": False}
        async with httpx2.AsyncClient(base_url=f"http://127.0.0.1:{port}", **options) as client:
            known = await client.post("/api/pull", json={"model": "org/small"})
            pulled = await client.post("/api/pull", json={"model": "Org/New"})
            deleted = await client.request("DELETE", "/api/delete", json={"model": "small"})
        nursery.cancel_scope.cancel()
    assert (known.status_code, pulled.status_code, deleted.status_code) == (
        401 if status == 401 else 200,
        status,
        status,
    )
    assert (downloads, directory.exists()) == ((["Org/Small", "Org/New"], False) if status == 200 else ([], True))


@in_trio
async def test_a_pull_downloads_the_model_that_its_name_means_and_not_a_similar_one(tiny, tmp_path, monkeypatch):
    models = tmp_path / "data" / "meshmoe" / "models"
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", "never asked, because nothing is downloaded")
    install(tiny(seed=1), models, "Qwen/Qwen3.5-4B")
    install(tiny(seed=2), models, "Org/Qwen3-4B")
    downloads = []

    async def download(name, _report, _socket_path):
        downloads.append(name)

    monkeypatch.setattr("meshmoe.api.pulling.download", download)
    async with open_test_mesh(tmp_path) as mesh:
        client = await client_of(await mesh.add("a", tiny(), 1.0, models_dir=models), mesh)
        for name in ("qwen3.5:4b", "llama3.2:1b", "qwen3:4b", "default"):
            assert (await client.post("/api/pull", json={"model": name, "stream": False})).status_code == 200
        assert (await client.request("DELETE", "/api/delete", json={"model": "qwen3.5:4b"})).status_code == 409
    assert downloads == ["qwen3.5:4b", "ollama.com/llama3.2:1b"]
