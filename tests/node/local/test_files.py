"""Requests see the models that commands see, and their experts are kept by the rule for the mesh's model."""

import gc
import json
import shutil

import pytest

from meshmoe.library.history import KnownModel
from meshmoe.library.places import find_model
from meshmoe.model.store.partial import open_model
from meshmoe.node.local import identity
from meshmoe.node.local.catalog import Catalog, CatalogEntry, Weights
from tests.model.gguf.gguf_variants import FIXTURES
from tests.node.local.serving_support import expected_tokens
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh
from tests.node.support import settings as node_settings


def cached(source, hub, name, branch="main", **config):
    """Put a checkpoint where Hugging Face's libraries would."""
    folder = hub / f"models--{name.replace('/', '--')}"
    snapshot = shutil.copytree(source, folder / "snapshots" / ("1" * 40))
    (folder / "refs").mkdir()
    (folder / "refs" / branch).write_text(snapshot.name, encoding="utf-8")
    config = json.loads((snapshot / "config.json").read_bytes()) | config
    (snapshot / "config.json").write_text(json.dumps(config), encoding="utf-8")
    return snapshot


def test_a_name_means_the_same_files_in_a_request_as_in_a_command(tiny, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    models = tmp_path / "meshmoe" / "models"
    install(tiny(), models, "Org/Both")
    cached(tiny(), tmp_path / "hub", "Org/Both")
    cached(tiny(), tmp_path / "hub", "Org/Cached")
    cached(tiny(), tmp_path / "hub", "Org/Branch", branch="old")
    cached(tiny(), tmp_path / "hub", "Org/Speech", architectures=["WhisperForConditionalGeneration"])
    cached(tiny(), tmp_path / "hub", "Org/Moods", architectures=["BertForSequenceClassification"])
    (cached(tiny(), tmp_path / "hub", "Org/Damaged") / "config.json").write_text("{", encoding="utf-8")
    found = Catalog(models, has_hub_cache=True).scan()
    assert {name: entry.place for name, entry in found.items()} == {"Org/Both": "fetched", "Org/Cached": "hub cache"}
    assert all(entry.path.samefile(find_model(name)) for name, entry in found.items())
    assert list(Catalog(models).scan()) == ["Org/Both"]


@pytest.mark.slow
@in_trio
async def test_a_download_gets_a_packed_copy_only_if_the_meshs_model_would(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.native.packed_files.SIZE_BYTES_MIN", 0)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    paths = {"Org/Small": install(tiny(seed=1), tmp_path / "models", "Org/Small")}
    paths["Org/Cached"] = cached(tiny(seed=2), tmp_path / "hub", "Org/Cached")

    async def packed_with(packed_copy):
        async with open_test_mesh(tmp_path) as mesh:
            options = {"models_dir": tmp_path / "models", "offers_hub_cache": True, "packed_copy": packed_copy}
            node = await mesh.add("a", tiny(), 1.0, **options)
            client = await client_of(node, mesh)
            for name, path in paths.items():
                assert tokens_of(await complete(client, name)) == await expected_tokens(path, node.shared.loaded())
            loaded = node.models.table.loaded.items()
            return {entry.name for entry, model in loaded if model.engine.model.files.expert_files()}

    assert await packed_with("on") == {"Org/Small", "Org/Cached"}
    gc.collect()  # Until then, the stopped node holds its lock on the copies, which a real process's exit would free.
    assert await packed_with("auto") == {"Org/Cached"}


@pytest.mark.slow
@in_trio
async def test_the_page_lists_and_switches_to_every_model_that_a_request_may_name(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    cached(tiny(seed=2), tmp_path / "hub", "Org/Cached")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", offers_hub_cache=True)
        client = await client_of(node, mesh)

        async def downloaded():
            models = (await client.get("/mesh/models")).json()["catalog"]
            return {model["name"] for model in models if model["can_be_shared"]}

        assert await downloaded() == {"Org/Small", "Org/Cached"}
        assert (await client.get("/mesh/models/Org/Cached")).json()["fits"]
        expected = tokens_of(await complete(client, "Org/Cached"))
        first = node.shared.model_name
        switch = await client.post("/mesh/model", json={"name": "Org/Cached"})
        assert json.loads(switch.text.splitlines()[-1]).get("switched"), switch.text
        assert tokens_of(await complete(client, "default")) == expected
        assert await downloaded() == {"Org/Small"}
        rows = (await client.get("/mesh/models")).json()["catalog"]
        assert [row["state"] for row in rows if row["name"] == first] == ["waiting"]


@in_trio
async def test_a_model_that_is_deleted_during_its_estimate_is_not_found(tiny, tmp_path, monkeypatch):
    path = install(tiny(seed=1), tmp_path / "models", "Org/Small")

    def after_deletion(*arguments):
        shutil.rmtree(path)
        return open_model(*arguments)

    monkeypatch.setattr("meshmoe.api.admin.choices.open_model", after_deletion)
    async with open_test_mesh(tmp_path) as mesh:
        client = await client_of(await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models"), mesh)
        response = await client.get("/mesh/models/Org/Small")
    assert (response.status_code, response.json()["error"]["code"]) == (404, "model_not_found")


@pytest.mark.parametrize("missing", ["config.json", "model.safetensors"])
def test_a_served_model_has_no_files_while_it_is_downloaded_again(tiny, tmp_path, missing):
    path = install(tiny(), tmp_path / "models", "Org/Small")
    known = KnownModel(ref=None, path=str(path))
    assert known.has_files()
    (path / missing).unlink()
    assert not known.has_files()


def test_a_models_revision_reads_a_large_file_once_until_it_changes(tmp_path, monkeypatch):
    path = shutil.copy(FIXTURES / "qwen3moe-Q4_K_M.gguf", tmp_path / "model.gguf")
    encoder = tmp_path / "mmproj.gguf"
    encoder.write_bytes(b"first")
    entry = CatalogEntry("served", "model", path, weights=Weights("model", path, "generate", 0, 0, ""), stamp="0" * 16)
    settings = node_settings(tmp_path, "a", None, 1.0)
    uncached = identity.revision_of(entry, settings)
    reads = []
    file_checksum = identity.file_checksum
    monkeypatch.setattr(identity, "file_checksum", lambda *arguments: reads.append(1) or file_checksum(*arguments))
    monkeypatch.setattr(identity, "_CACHED_BYTES_MIN", 0)

    assert [identity.revision_of(entry, settings) for _ in range(2)] == [uncached, uncached]
    assert len(reads) == 1

    encoder.write_bytes(b"another")
    assert identity.revision_of(entry, settings) != uncached
