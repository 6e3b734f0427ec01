"""Every command that takes a model resolves its name in the same way."""

import json
import shutil

import pytest
from huggingface_hub import constants
from msgspec.structs import replace

from meshmoe.cli.options import MODEL, MODEL_OR_NAME
from meshmoe.core.errors import RequestError
from meshmoe.library.places import remember
from meshmoe.memory.needs import MemoryOffer
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.state.paths import data_dir, state_dir


def checkpoint(path):
    path.mkdir(parents=True)
    for file in bundled_model_dir().iterdir():
        (path / file.name).symlink_to(file)
    return path


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for kind in ("DATA", "STATE", "CACHE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.chdir(tmp_path)


def fetched(name, directory):
    path = checkpoint(data_dir() / "models" / directory)
    remember(name, path)
    return path


def test_the_names_that_list_prints_work_everywhere(invoke):
    path = fetched("Org/Small-Chat", "Org-Small-Chat")
    listed, _bundled = json.loads(invoke("list", "--json").stdout)
    for name in (listed["name"], "small-chat", "Small-Chat:latest", "org/small-chat"):
        assert MODEL.convert(name, None, None) == MODEL_OR_NAME.convert(name, None, None) == path
    assert json.loads(invoke("show", listed["name"], "--json").stdout)["directory"] == str(path)


def test_the_bundled_model_and_the_hubs_cache_have_names(tmp_path):
    snapshot = checkpoint(tmp_path / "hub/models--Org--Cached/snapshots/0123456789")
    (snapshot.parents[1] / "refs").mkdir()
    (snapshot.parents[1] / "refs/main").write_text(snapshot.name)
    assert MODEL.convert("cached", None, None) == snapshot
    assert MODEL_OR_NAME.convert("Edge-12M", None, None) == bundled_model_dir()


def test_weights_from_peers_come_last(invoke):
    store = state_dir("a") / "models" / ("0123456789" * 4)
    store.mkdir(parents=True)
    (store / "manifest.msgpack").touch()
    (store / "name").write_text("Small-Chat")
    listed, _bundled = json.loads(invoke("list", "--json").stdout)
    assert MODEL.convert(listed["name"], None, None) == MODEL.convert("small-chat", None, None) == store
    path = fetched("Org/Small-Chat", "Small-Chat")
    assert MODEL.convert("small-chat", None, None) == path


def test_a_path_comes_first_and_two_models_of_one_name_are_refused(tmp_path):
    fetched("One/Chat", "One-Chat")
    fetched("Two/Chat", "Two-Chat")
    with pytest.raises(RequestError, match="use one of One/Chat, Two/Chat"):
        MODEL.convert("chat", None, None)
    own = checkpoint(tmp_path / "chat")
    assert MODEL.convert("chat", None, None).resolve() == own


@pytest.mark.parametrize("command", [("join", "--model"), ("show",), ("pull",)])
@pytest.mark.parametrize("name", ["llama3.2", "qwen3:30b"])
def test_a_name_from_ollamas_library_is_answered_with_the_hubs_form(invoke, command, name):
    result = invoke(*command, name)
    assert result.exit_code == 3
    assert repr(name) in result.stderr
    assert "OWNER/NAME" in result.stderr


def test_info_describes_the_model_that_the_node_serves(served, invoke, tmp_path, monkeypatch):
    status = served.service.status()
    status.model.name, status.model.path = "mine", str(checkpoint(tmp_path / "models" / "mine"))
    monkeypatch.setattr(served.service, "status", lambda: status)
    for arguments in ((), ("MINE",)):
        assert json.loads(invoke("show", "--json", *arguments).stdout)["directory"] == status.model.path
    shutil.rmtree(status.model.path)
    assert "no model named 'mine'" in invoke("show").stderr


@pytest.mark.parametrize(
    ("ram_mib", "hosts", "words"),
    [
        (1000, "ab", "2,048 tokens, and also if"),
        (1000, "aa", "an estimated context of 2,048 tokens ("),
        (10, "ab", "is missing"),
        (1, "ab", "trunk is too large"),
    ],
)
def test_info_says_whether_a_model_fits_the_mesh(served, invoke, monkeypatch, ram_mib, hosts, words):
    status = served.service.status()
    shared = {"state": "alive", "ram_bytes": ram_mib << 20, "gpu_memory_bytes": 0}
    status.peers = [replace(status.peers[0], address=f"{host}:7337", **shared) for host in hosts]
    monkeypatch.setattr(served.service, "status", lambda: status)
    assert words in invoke("show", str(bundled_model_dir())).stdout


def test_info_ends_with_a_verdict_for_the_options_of_the_nodes(served, invoke, monkeypatch):
    status = served.service.status()
    monkeypatch.setattr(served.service, "status", lambda: status)

    def verdict(**options):
        status.peers = [replace(status.peers[0], memory_offer=MemoryOffer(1 << 30, capacity_bytes=12 << 20, **options))]
        return invoke("show", str(bundled_model_dir())).stdout.splitlines()[-1]

    assert verdict().startswith("mesh     does not fit in memory: 6.05 MiB is missing")
    assert verdict(weights="8bit").startswith("mesh     fits")
