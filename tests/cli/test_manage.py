"""`meshmoe list`, `ps`, `pull`, `rm` and `disk`, and the models that Ollama has downloaded."""

import hashlib
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import constants
from msgspec.structs import replace

from meshmoe.chat.defaults import Modelfile
from meshmoe.cli.chat import placing
from meshmoe.cli.options import MODEL_OR_NAME
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import cache_dir, storage_dir
from meshmoe.library.created import CreatedModel
from meshmoe.library.creating import save_created
from meshmoe.library.places import own_models_dir, place_for, remember
from meshmoe.library.removal import mark_in_use, note_custody, release_in_use
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import RECORD_FILE
from meshmoe.model.files.ollama import ollama_dirs, ollama_models
from meshmoe.model.store.unit_names import ORIGIN_FILE
from meshmoe.node.local.catalog import Catalog
from meshmoe.state.paths import model_name, own_state, state_dir
from meshmoe.status.schema import LocalModelStatus, SharedModelStatus
from tests.model.store.stores import small_gguf


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for kind in ("DATA", "STATE", "CACHE", "CONFIG"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / "home" / kind))
    monkeypatch.delenv("MESHMOE_SETTINGS")
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    return tmp_path / "home"


def write(path, content=b"x"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def in_ollama(manifest, *kinds):
    """Add a model as Ollama stores it. Returns the file of its last layer."""
    (root,) = ollama_dirs()
    layers = []
    for kind in kinds or ("template", "model"):
        content = b"GGUF\x03" + bytes(19) + hashlib.sha256(f"{manifest} {kind}".encode()).digest()
        digest = hashlib.sha256(content).hexdigest()
        layers.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}", "size": 56})
        blob = write(root / "blobs" / f"sha256-{digest}", content)
    write(root / "manifests" / manifest, json.dumps({"schemaVersion": 2, "layers": layers}).encode())
    return blob


def downloaded(name, directory=None):
    directory = directory or place_for(name)
    files = [file.name for file in bundled_model_dir().iterdir()]
    for file in files:
        write(directory / file, b"" if file.endswith(".safetensors") else (bundled_model_dir() / file).read_bytes())
    write(directory / RECORD_FILE, json.dumps({name: files}).encode())
    write(directory / ORIGIN_FILE, f"{name}@{'0' * 40}".encode())
    remember(name, directory)
    return directory


def files_under(root):
    return {path: path.lstat().st_mtime_ns for path in root.rglob("*")}


def test_only_complete_models_of_ollama_are_found_under_its_names(tmp_path):
    for manifest in ("registry.ollama.ai/library/qwen3/4b", "registry.ollama.ai/ann/mine/latest", "hf.co/Org/Chat/Q4"):
        in_ollama(manifest)
    in_ollama("registry.ollama.ai/library/tuned/latest", "model", "adapter")
    in_ollama("registry.ollama.ai/library/cloud/latest", "params")
    in_ollama("registry.ollama.ai/library/unfinished/latest").unlink()
    write(tmp_path / "ollama/manifests/registry.ollama.ai/library/qwen3/.DS_Store", b"\xff")
    assert set(ollama_models(ollama_dirs())) == {"qwen3:4b", "ann/mine:latest", "hf.co/Org/Chat:Q4"}


def test_ollamas_names_work_and_its_files_stay_as_they_are(invoke, tmp_path):
    small = in_ollama("registry.ollama.ai/library/qwen3/4b")
    usual = in_ollama("registry.ollama.ai/library/qwen3/latest")
    from_hub = in_ollama("hf.co/Org/Chat/Q4")
    before = files_under(tmp_path / "ollama")
    paths = [MODEL_OR_NAME.convert(name, None, None) for name in ("qwen3:4b", "Qwen3", "hf.co/Org/Chat:Q4")]
    assert paths == [small, usual, from_hub]
    assert list(map(model_name, paths)) == ["qwen3:4b", "qwen3:latest", "Chat:Q4"]
    assert "qwen3:4b 56 B Ollama's download" in " ".join(invoke("ls").stdout.split())
    assert "Ollama has downloaded qwen3:4b already" in invoke("pull", "qwen3:4b").stdout
    assert "`ollama rm`" in invoke("rm", "qwen3:4b").stderr
    assert invoke("disk", "--erase", "--yes").exit_code == 0
    assert files_under(tmp_path / "ollama") == before


def test_a_blob_that_differs_from_the_digest_in_its_name_is_refused(invoke, tmp_path):
    content = small_gguf(tmp_path / "m.gguf", "Q4_0").read_bytes()
    name = f"sha256-{hashlib.sha256(content).hexdigest()}"
    Checkpoint.open(write(tmp_path / "intact" / name, content), cache_dir=cache_dir()).manifest()
    for damaged in (content[:-100] + bytes(100), b""):
        with pytest.raises(CheckpointError, match=r"is damaged.*`ollama pull`"):
            Checkpoint.open(write(tmp_path / "damaged" / name, damaged), cache_dir=cache_dir()).manifest()
    in_ollama("registry.ollama.ai/library/qwen3/4b").write_bytes(b"GGUF")
    assert "is damaged" in invoke("pull", "qwen3:4b").stderr


def test_ollamas_exact_name_selects_its_model_beside_a_download_of_a_similar_name(home):
    ollamas = in_ollama("registry.ollama.ai/library/qwen3/4b")
    own = downloaded("Qwen/Qwen3-4B")
    assert MODEL_OR_NAME.convert("qwen3:4b", None, None) == ollamas
    assert MODEL_OR_NAME.convert("Qwen/Qwen3-4B", None, None) == own
    assert set(Catalog(home / "DATA/meshmoe/models", (), ollama_dirs()).scan()) == {"Qwen/Qwen3-4B", "qwen3:4b"}


def test_ps_shows_no_more_than_the_keep_alive_time(served, invoke, monkeypatch):
    stored = LocalModelStatus(name="Org/Small", node="b", kind="generate", size_bytes=9, modified_s=0, stamp="")
    loaded = replace(stored, memory_bytes=2048, context_tokens=4096, expires_s=1305)
    status = replace(served.service.status(), local_models=[loaded])
    monkeypatch.setattr(served.service, "status", lambda: status)
    monkeypatch.setattr("meshmoe.cli.manage.models.time", SimpleNamespace(time=lambda: 1000.0))
    assert "5 min from now" in invoke("ps").stdout


def test_list_and_ps_include_the_models_of_other_nodes(served, invoke, monkeypatch):
    stored = LocalModelStatus(name="Org/Small", node="b", kind="generate", size_bytes=9, modified_s=0, stamp="")
    loaded = replace(stored, name="Org/Busy", memory_bytes=2048, context_tokens=4096)
    status = replace(served.service.status(), local_models=[stored, loaded])
    monkeypatch.setattr(served.service, "status", lambda: status)
    listed = [line.split() for line in invoke("list").stdout.splitlines()[1:]]
    assert [(line[0], line[-1]) for line in listed] == [("edge-12m", "mesh"), ("Org/Small", "b"), ("Org/Busy", "b")]
    _, mesh, local = invoke("ps").stdout.splitlines()
    assert (mesh.split()[0], local.split()[:5]) == ("edge-12m", ["Org/Busy", "2.00", "KiB", "4096", "b"])
    assert "is the mesh's model" in invoke("stop", "edge-12m").stderr


def test_a_shared_model_that_may_sleep_is_not_said_to_stay_loaded(served, invoke, monkeypatch):
    shared = SharedModelStatus(name="edge-12m", digest="", size_bytes=9, is_current=True, is_default=True)
    status = replace(served.service.status(), shared_models=[replace(shared, may_sleep=True)])
    monkeypatch.setattr(served.service, "status", lambda: status)
    assert "edge-12m is answering requests" in invoke("stop", "edge-12m").stderr
    assert "`meshmoe stop`" in invoke("ps").stdout
    status.shared_models = [replace(shared, is_current=False)]
    assert invoke("stop", "edge-12m").exit_code == 0


def test_disk_names_a_download_as_list_does(invoke):
    downloaded("Org/One")
    assert "Org/One" in invoke("list").stdout
    assert "download of Org/One " in invoke("disk").stdout


def test_sharing_a_created_model_never_drops_its_modelfile(served, invoke, monkeypatch):
    directory = downloaded("Org/One")
    save_created(own_models_dir(), CreatedModel(Modelfile("pirate:latest"), "Org/One", str(directory), 1, 0))
    assert "give its weights" in invoke("model", "use", "pirate").stderr
    monkeypatch.setattr(placing, "switch_on_demand", lambda *_: "Org-One")
    for name, expected in (("pirate:latest", "pirate:latest"), ("Org/One", "Org-One")):
        monkeypatch.setattr(placing, "ask_place", lambda _, name: placing.Place(name, "mesh", ""))
        assert placing.place_model(Path(), name, is_agreed=True) == expected


def test_rm_deletes_several_models(invoke):
    places = [downloaded("Org/One"), downloaded("Org/Two")]
    assert invoke("rm", "one", "Org/Two").exit_code == 0
    assert not any(place.exists() for place in places)


def test_everything_on_disk_is_listed_and_can_be_deleted_but_the_users_files_stay(invoke, home, tmp_path):
    places = [write(cache_dir() / "packed/Old-0123-a-b/0.packed").parent, downloaded("Org/Old")]
    places.append(downloaded("Org/Far", tmp_path / "far"))
    mine = [write(tmp_path / "drive/cache/mine"), write(tmp_path / "far/notes.txt")]
    assert invoke("settings", "set", "storage", str(tmp_path / "drive")).exit_code == 0
    key = write(state_dir("a") / "node.key")
    prompt = write(tmp_path / "drive/meshmoe/nodes/a/read" / ("0" * 24) / "0.block")
    caches = [write(cache_dir() / "kernels/k").parents[1], prompt.parents[1]]
    places += [downloaded("Org/New"), key.parent, *caches, home / "CONFIG/meshmoe/settings.toml"]
    assert {line.split()[-1] for line in invoke("disk").stdout.splitlines()[:-2]} == set(map(str, places))
    with own_state(key.parent, tmp_path / "m.sock"):
        assert "`meshmoe leave`" in invoke("disk", "--erase", "--yes").stderr
    assert invoke("disk", "--erase").exit_code == 2
    assert invoke("disk", "--clean").exit_code == 0
    assert [place.exists() for place in (places[0], prompt, places[1], key)] == [False, False, True, True]
    assert invoke("disk", "--erase", "--yes").exit_code == 0
    assert {path for path in tmp_path.rglob("*") if not path.is_dir()} == set(mine)
    assert not (tmp_path / "drive/meshmoe").exists()
    assert not list(home.glob("*/meshmoe"))


def test_a_node_with_its_own_state_directory_keeps_its_files(served, invoke):
    kernel = write(cache_dir() / "kernels/k")
    assert "`meshmoe leave`" in invoke("disk", "--erase", "--yes").stderr
    assert invoke("disk", "--clean").exit_code == 0
    assert kernel.exists()


@pytest.mark.parametrize("node", ["a", "library"])
def test_cleaning_deletes_only_caches_where_all_directories_are_one(invoke, home, monkeypatch, node):
    for kind in ("DATA", "STATE", "CACHE", "CONFIG"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(home))
    assert invoke("settings", "set", "http", "127.0.0.1:11434").exit_code == 0
    downloaded("Org/One")
    write(state_dir(node) / "node.key")
    write(home / "meshmoe/chats/plans.json")
    mine = write(home / "meshmoe/models/mine.gguf")
    before = files_under(home).keys()
    write(cache_dir() / "kernels/k")
    assert invoke("disk", "--clean").exit_code == 0
    assert files_under(home).keys() == before
    assert invoke("disk", "--erase", "--yes").exit_code == 0
    assert [path for path in home.rglob("*") if not path.is_dir()] == [mine]


def test_cleaning_keeps_the_downloads_of_a_storage_in_the_usual_cache(invoke, home):
    assert invoke("settings", "set", "storage", str(home / "CACHE")).exit_code == 0
    download = downloaded("Org/One")
    before = files_under(download)
    assert invoke("disk", "--clean").exit_code == 0
    assert files_under(download) == before


def test_erasing_keeps_the_users_files_behind_links_and_in_storage(invoke, home, tmp_path):
    drive = tmp_path / "drive"
    for name in ("gguf/mine.gguf", "read/book.pdf", "notes.txt", "node.key", "meshmoe/README.md"):
        write(drive / name)
    (drive / "meshmoe/.git/refs").mkdir(parents=True)
    before = files_under(drive).keys()
    for link in (home / "CACHE/meshmoe", state_dir("a")):
        link.parent.mkdir(parents=True)
        link.symlink_to(drive)
    assert invoke("settings", "set", "storage", str(drive)).exit_code == 0
    assert storage_dir() == drive / "meshmoe"
    assert invoke("disk", "--erase", "--yes").exit_code == 0
    assert files_under(drive).keys() == before


def test_cleaning_finds_what_opening_a_model_caches(invoke, tmp_path):
    model = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0"), cache_dir=cache_dir())
    model.manifest(cache_dir=cache_dir())
    assert list(cache_dir().glob("*.msgpack"))
    assert invoke("disk", "--clean").exit_code == 0
    assert [path for path in cache_dir().rglob("*") if path.is_file()] == []


def test_rm_deletes_a_packed_copy_from_before_storage_was_set(invoke, tmp_path):
    digest = "ab" * 20
    note_custody(downloaded("Org/One"), state_dir("a"), digest)
    packed = write(cache_dir() / f"packed/One-{digest[:16]}-published-1/000-000")
    assert invoke("settings", "set", "storage", str(tmp_path / "drive")).exit_code == 0
    assert invoke("rm", "Org/One").exit_code == 0
    assert not packed.exists()


def test_rm_checks_all_names_first_and_says_what_it_has_not_deleted(invoke):
    one, two, three = map(downloaded, ("Org/One", "Org/Two", "Org/Three"))
    refused = invoke("rm", "one", "nosuch", "two")
    assert (refused.exit_code != 0, one.exists(), two.exists()) == (True, True, True)
    assert "not deleted: one, nosuch, two\n" in refused.stderr
    assert "no model named 'nosuch'" in refused.stderr
    mark_in_use(two, refused)
    stopped = invoke("rm", "one", "one", "two", "three")
    release_in_use(refused)
    assert (one.exists(), two.exists(), three.exists()) == (False, True, True)
    assert "not deleted: two, three\n" in stopped.stderr
    assert "is in use" in stopped.stderr
