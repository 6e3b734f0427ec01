"""A pull takes a model from a member that has it, verified, and needs no hub for that."""

import json
import os
import subprocess
import sys
from hashlib import sha256

import msgspec
import pytest
import trio

from meshmoe.core.errors import PeerError
from meshmoe.library.hub.visibility import is_public
from meshmoe.library.offers import Offer, OfferedFile, OwnOffer
from meshmoe.library.places import downloads
from meshmoe.model.files import local
from meshmoe.model.files.ollama import modelfile_beside
from meshmoe.node.local.copying import FileRequest, ask_member
from tests.encoders.embedding_files.embedding_models import make_model
from tests.library.hub.hub_support import REPO, environment, open_hub
from tests.library.hub.registry_support import open_registry
from tests.node.local.ollama_store import add_to_ollama, weights_without_template
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh
from tests.sharing.weights.one_copy_support import until

NO_HUB = {"HF_HUB_OFFLINE": "1", "MESHMOE_OLLAMA_REGISTRY": "off"}


def fetched_models(models):
    return {copy.name: copy.path for copy in downloads(models) if copy.is_complete}


def models_of(machine):
    return machine / "data/meshmoe/models"


async def pull(machine, name, node=None, **variables):
    """Run ``meshmoe pull`` on a machine. Returns its exit status and output."""
    socket_path = machine / "none.sock" if node is None else node.settings.socket_path
    own = {"XDG_DATA_HOME": str(machine / "data"), "MESHMOE_SOCKET": str(socket_path), "HF_HOME": str(machine / "hf")}
    environment = {name: value for name, value in os.environ.items() if name != "HF_HUB_CACHE"} | variables | own
    command = [sys.executable, "-m", "meshmoe", "pull", name]
    done = await trio.run_process(command, env=environment, capture_stdout=True, stderr=subprocess.STDOUT, check=False)
    return done.returncode, done.stdout.decode()


async def two_nodes(mesh, tiny, tmp_path, **first):
    a = await mesh.add("a", tiny(), 1.0, models_dir=models_of(tmp_path / "one"), **first)
    b = await mesh.add("b", tiny(), 1.0, models_dir=models_of(tmp_path / "two"))
    await client_of(a, mesh)
    client = await client_of(b, mesh)
    await mesh.settle()
    await a.models.refresh()
    return a, b, client


def contents(directory):
    return {name: (directory / name).read_bytes() for name in (*local.files_in(directory), ".origin")}


@pytest.mark.slow
@in_trio
async def test_a_download_is_copied_unless_it_has_been_edited(tiny, tmp_path):
    with open_hub(tiny(seed=1)) as hub:
        online = environment(hub, tmp_path / "target")
        assert (await pull(tmp_path / "one", REPO, **online))[0] == 0
    theirs = fetched_models(models_of(tmp_path / "one"))[REPO]
    async with open_test_mesh(tmp_path) as mesh:
        a, b, client = await two_nodes(mesh, tiny, tmp_path)
        for file in ("../x", ".origin", str(theirs / "config.json")):
            with pytest.raises(PeerError, match="has no file"):
                await ask_member(b.models.forwarding, "a", FileRequest(REPO, "a", file, 0, 9))
        config = (theirs / "config.json").read_bytes()
        (theirs / "config.json").write_bytes(config + b" ")
        assert (await client.post("/mesh/files", json={"name": REPO})).json() == []
        (theirs / "config.json").write_bytes(config)
        expected = tokens_of(await complete(client, REPO))
        status, output = await pull(tmp_path / "two", REPO, b, **NO_HUB)
        assert (status, f"copying {REPO} from a" in output) == (0, True), output
        assert contents(fetched_models(models_of(tmp_path / "two"))[REPO]) == contents(theirs)
        await mesh.remove(a)
        assert tokens_of(await complete(client, REPO)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("restriction", [{"private": True}, {"gated": "manual"}])
@in_trio
async def test_a_private_or_gated_model_is_used_but_not_copied_until_it_is_shared(tiny, tmp_path, restriction):
    with open_hub(tiny(seed=1)) as hub:
        vars(hub).update(restriction)
        assert (await pull(tmp_path / "one", REPO, **environment(hub, tmp_path / "target"), HF_TOKEN="hf_good"))[0] == 0
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, models_dir=models_of(tmp_path / "one"))
        b = await mesh.add("b", tiny(), 1.0)
        owner = await client_of(a, mesh)
        client = await client_of(b, mesh)
        await mesh.settle()
        assert tokens_of(await complete(client, REPO))
        for asked in (FileRequest(REPO), FileRequest(REPO, "a", "config.json", 0, 9)):
            with pytest.raises(PeerError, match="its owner has not shared it"):
                await ask_member(b.models.forwarding, "a", asked)
        (await owner.post("/mesh/model", json={"name": REPO})).raise_for_status()
        await until(lambda: len(a.models.mesh.models()) == 2 and a.status().serving.ready)
        assert await ask_member(b.models.forwarding, "a", FileRequest(REPO, "a", "config.json", 0, 9))


@pytest.mark.parametrize("restriction", [{}, {"private": True}, {"gated": "auto"}])
def test_the_hub_is_asked_without_a_token_about_a_copy_in_its_cache(tmp_path, monkeypatch, restriction):
    monkeypatch.setenv("HF_TOKEN", "hf_good")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    own = OwnOffer(Offer(f"{REPO}@c", [OfferedFile("a", 1, "0" * 64)]), {"a": tmp_path / "a"})
    with open_hub(tmp_path) as hub:
        vars(hub).update(restriction)
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.url)
        assert (is_public(own), hub.keys) == (not restriction, [])
    assert not is_public(own), "without an answer, it counts as private"


@pytest.fixture
def registry(monkeypatch):
    with open_registry() as opened:
        monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", opened.url)
        yield opened


@pytest.mark.slow
@in_trio
async def test_ollamas_model_arrives_with_its_modelfile_if_it_is_public_and_intact(tiny, tmp_path, registry):
    weights = weights_without_template(tmp_path)
    add_to_ollama(tmp_path / "ollama", "mine", model=weights, template=b"Q: {{ .Prompt }}", system=b"Be brief.")
    blob = tmp_path / "ollama/blobs" / f"sha256-{sha256(weights).hexdigest()}"
    blob.write_bytes(weights[:-1] + bytes([weights[-1] ^ 1]))
    async with open_test_mesh(tmp_path) as mesh:
        _, b, _ = await two_nodes(mesh, tiny, tmp_path, ollama_dirs=(tmp_path / "ollama",))
        registry.publish("mine", model=b"other weights of the same name")
        with pytest.raises(PeerError, match="not known to be public"):
            await ask_member(b.models.forwarding, "a", FileRequest("ollama.com/mine"))
        registry.publish("mine", model=weights)
        status, output = await pull(tmp_path / "two", "mine", b, **NO_HUB)
        assert (status != 0, "arrived damaged" in output) == (True, True), output
        assert not fetched_models(models_of(tmp_path / "two"))
        blob.write_bytes(weights)
        status, output = await pull(tmp_path / "two", "mine", b, **NO_HUB)
        assert status == 0, output
    ours = fetched_models(models_of(tmp_path / "two"))["ollama.com/mine"] / "mine.gguf"
    assert (ours.read_bytes(), modelfile_beside(ours).system) == (weights, "Be brief.")


@pytest.mark.slow
@in_trio
async def test_an_embedder_in_a_members_hub_cache_survives_that_member(tiny, tmp_path, monkeypatch):
    folder = tmp_path / "cache/models--org--finder"
    snapshot = make_model(folder / "snapshots" / ("c" * 40), "bert")
    (folder / "refs").mkdir()
    (folder / "refs/main").write_text(snapshot.name)
    (folder / "trees").mkdir()
    (folder / f"trees/{snapshot.name}.json").write_text(json.dumps({"files": {}}))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder.parent))
    monkeypatch.setattr("meshmoe.library.hub.visibility._is_public_on_hub", lambda _: True)
    async with open_test_mesh(tmp_path) as mesh:
        a, b, client = await two_nodes(mesh, tiny, tmp_path, offers_hub_cache=True)
        request = {"model": "org/finder", "input": "the mesh"}
        expected = (await client.post("/api/embed", json=request)).json()["embeddings"]
        status, output = await pull(tmp_path / "two", "org/finder", b, **NO_HUB)
        assert status == 0, output
        await mesh.remove(a)
        assert (await client.post("/api/embed", json=request)).json()["embeddings"] == expected


@pytest.mark.slow
@in_trio
async def test_without_local_memory_a_download_is_private_but_can_be_shared(tiny, tmp_path):
    install(tiny(seed=1), models_of(tmp_path / "one"), "Org/Private")
    async with open_test_mesh(tmp_path) as mesh:
        a, b, _ = await two_nodes(mesh, tiny, tmp_path, local_memory_bytes=0)
        assert not await ask_member(b.models.forwarding, "a", FileRequest("Org/Private", "a", "config.json", 0, 9))
        assert not a.models.status()
        assert "Org/Private" in [copy.name for copy in (await a.models.shareable()).copies]


@pytest.mark.parametrize("name", ["../a", "a/b", "a\\b", ".origin", "C:a", "", "a\n"])
def test_an_offered_file_stays_in_its_directory(name):
    offer = {"origin": "org/m@c", "files": [{"name": name, "size_bytes": 1, "digest": "0" * 64}]}
    with pytest.raises(msgspec.ValidationError, match="name"):
        msgspec.convert(offer, Offer)
