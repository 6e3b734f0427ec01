"""``rm`` deletes what meshmoe fetched and nobody needs, and nothing else."""

from __future__ import annotations

import gc
import hashlib
import json
from pathlib import Path

import pytest

from meshmoe.core.errors import RequestError
from meshmoe.core.files import cache_dir, lock_directory
from meshmoe.core.ids import NodeId
from meshmoe.library.history import ModelHistory
from meshmoe.library.places import needs_download, place_for, remember
from meshmoe.library.removal import mark_in_use, note_custody, remove_model
from meshmoe.mesh.custody.records import CustodyState
from meshmoe.mesh.switching.records import Ledger, ModelRef, Outcome, Switch
from meshmoe.model.files import local, ownership
from meshmoe.model.files.names import parse_hub_name
from meshmoe.state.paths import state_dir
from meshmoe.state.security import Security
from tests.library.histories import write_history

DIGEST, OTHER = "ab" * 20, "cd" * 20
FILES = ("model.safetensors", "config.json", "tokenizer.json")


class Owner:
    pass


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in ("DATA", "STATE", "CACHE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind.lower()))


def fetched(name: str, files=FILES, directory: Path | None = None) -> Path:
    """Lay out a download as `meshmoe pull` leaves it."""
    directory = directory or place_for(name)
    directory.mkdir(parents=True, exist_ok=True)
    ownership.adopt(directory, parse_hub_name(name))
    for file in files:
        (directory / ".part").write_bytes(b"12345")
        ownership.put(directory / ".part", directory / file, hashlib.sha256(b"12345").hexdigest())
    ownership.commit(directory, name, list(files), f"{name}@0123456789", [])
    remember(name, directory)
    return directory


def as_first_release(directory: Path) -> None:
    for name in (local.RECORD_FILE, local.WRITTEN_FILE):
        (directory / name).unlink()


def received(state: Path, digest: str, name: str) -> Path:
    directory = state / "models" / digest
    (directory / "experts").mkdir(parents=True)
    for file in ("manifest.msgpack", "trunk.bin", "config.json", "experts/000-001.bin", "experts/000-002.bin.part"):
        (directory / file).write_bytes(b"12345")
    (directory / "name").write_text(name)
    return directory


def member(name: str, digest: str, *, alone: bool = False) -> Path:
    """Make the state directory of a stopped node that served a model."""
    state = state_dir(name)
    security = Security(NodeId(name), state)
    members = security.begin()
    if not alone:
        members.admit_without_token(NodeId("other"), b"k" * 32, 1)
    security.write()
    (state / "custody.msgpack").write_bytes(CustodyState(digest, name, 1).encode())
    return state


def refused(name: str, words: str, status: int = 409) -> None:
    with pytest.raises(RequestError, match=words) as raised:
        remove_model(name)
    assert raised.value.http_status == status


@pytest.mark.parametrize("name", ["Org/Tiny", "org/tiny", "TINY", "hf.co/Org/Tiny", "tiny:latest", " Org/Tiny "])
def test_a_download_is_deleted_by_any_of_its_names(name: str) -> None:
    directory, other = fetched("Org/Tiny"), fetched("Org/Other")
    (removed,) = remove_model(name)
    assert (removed.kind, removed.size_bytes) == ("fetched", 15)
    assert not directory.exists()
    assert needs_download("Org/Tiny")
    assert all((other / file).exists() for file in FILES)


def test_copies_from_peers_and_packed_copies_go_too() -> None:
    directory, store = fetched("Org/Tiny"), received(member("a", OTHER), DIGEST, "Tiny")
    packed, other = (cache_dir() / "packed" / f"Tiny-{digest[:16]}-bfloat16-9" for digest in (DIGEST, OTHER))
    for path in (packed, other):
        path.mkdir(parents=True)
    assert [one.kind for one in remove_model("tiny")] == ["fetched", "peers", "packed"]
    assert [path.exists() for path in (directory, store, packed, other)] == [False, False, False, True]


def test_unknown_and_ambiguous_names() -> None:
    fetched("Org/Tiny-GGUF:Q4_0", ["t-Q4_0.gguf"])
    eight = fetched("Org/Tiny-GGUF:Q8_0", ["t-Q8_0.gguf"])
    for name in ("nothing", "", "../..", "Else/Tiny-GGUF", "x\0y", "y" * 5000):
        with pytest.raises(RequestError):
            remove_model(name)
    refused("nothing", "meshmoe list", 404)
    refused("Tiny-GGUF", "Org/Tiny-GGUF:Q4_0, Org/Tiny-GGUF:Q8_0")
    remove_model("tiny-gguf:q4_0")
    assert (eight / "t-Q8_0.gguf").exists()


def test_the_users_own_files_and_the_targets_of_links_stay(tmp_path: Path) -> None:
    own = tmp_path / "own"
    own.mkdir()
    (own / "model.safetensors").write_bytes(b"mine")
    refused(str(own), "not fetched by meshmoe")

    directory = fetched("Org/Tiny")
    (directory / "notes.txt").write_text("mine")
    (directory / "model.safetensors").unlink()
    (directory / "model.safetensors").symlink_to(own / "model.safetensors")
    remove_model("Org/Tiny")
    assert sorted(path.name for path in directory.iterdir()) == ["model.safetensors", "notes.txt"]

    (own / "model.safetensors").write_bytes(b"12345")
    fetched("Org/Again", directory=own)
    remove_model("Org/Again")
    assert [path.name for path in own.iterdir()] == ["model.safetensors"]


@pytest.mark.parametrize("has_record", [True, False])
def test_the_users_own_files_stay_in_a_directory_with_an_earlier_download(tmp_path: Path, has_record: bool) -> None:
    directory = fetched("Org/Tiny:Q4_0", ["t-Q4_0.gguf"], tmp_path / "shared")
    if not has_record:
        as_first_release(directory)
    (directory / "t-Q8_0.gguf").write_bytes(b"12345")
    (directory / ".hubconfig").mkdir()
    fetched("Org/Tiny:Q8_0", ["t-Q8_0.gguf", "mmproj.gguf"], directory)
    fetched("Org/Tiny:Q8_0", ["t-Q8_0.gguf", "mmproj.gguf"], directory)  # an update does not disown mmproj.gguf
    remove_model("Org/Tiny:Q8_0")
    assert sorted(path.name for path in directory.glob("*.gguf")) == ["t-Q4_0.gguf", "t-Q8_0.gguf"]
    assert (directory / ".hubconfig").exists()


def test_models_that_share_a_directory_keep_each_others_files(tmp_path: Path) -> None:
    directory = tmp_path / "both"
    for tag in ("Q4_0", "Q8_0"):
        fetched(f"Org/Tiny:{tag}", [f"t-{tag}.gguf", "mmproj.gguf"], directory)
    remove_model("Org/Tiny:Q4_0")
    assert json.loads((directory / local.RECORD_FILE).read_text()) == {"Org/Tiny:Q8_0": ["t-Q8_0.gguf", "mmproj.gguf"]}
    assert sorted(path.name for path in directory.glob("*.gguf")) == ["mmproj.gguf", "t-Q8_0.gguf"]
    remove_model("Org/Tiny:Q8_0")
    assert not directory.exists()


def test_a_download_without_a_record_is_deleted_only_if_its_files_are_certain(tmp_path: Path) -> None:
    directory, elsewhere = fetched("Org/Tiny"), fetched("Org/Else", directory=tmp_path / "else")
    for place in (directory, elsewhere):
        as_first_release(place)
    refused("Org/Else", "no record")
    (directory / "converted.gguf").write_bytes(b"mine")
    remember("Org/Tiny", directory)
    refused("Org/Tiny", "no record")
    (directory / "converted.gguf").rename(directory / ".model.safetensors.0123456789abcdef.part")
    remove_model("Org/Tiny")
    assert not directory.exists()


@pytest.mark.parametrize("hold", [mark_in_use, lock_directory], ids=["served", "downloading"])
def test_a_model_in_use_stays(hold) -> None:
    directory, owner = fetched("Org/Tiny"), Owner()
    hold(directory, owner)
    refused("Org/Tiny", "in use")
    assert all((directory / file).exists() for file in FILES)
    del owner
    gc.collect()
    remove_model("Org/Tiny")
    assert not directory.exists()


def test_a_model_in_custody_stays_until_its_successor_is_held() -> None:
    state, directory = member("a", DIGEST), fetched("Org/Tiny")
    note_custody(directory, state, DIGEST)
    received(state, OTHER, "Next")
    refused("Org/Tiny", "custody")
    old, new = (ModelRef(digest, "m", "", 1, None, 1, 1, 1, 1) for digest in (DIGEST, OTHER))
    write_history(state, ModelHistory(Ledger(Switch(1, "a", new, old))))
    refused("Org/Tiny", "custody")
    write_history(state, ModelHistory(Ledger(Switch(1, "a", new, old, outcome=Outcome.HELD))))
    refused("Next", "custody")
    refused(OTHER[:16], "custody")
    remove_model("Org/Tiny")
    assert not directory.exists()


def test_a_model_in_custody_is_deleted_by_force_unless_it_is_in_use() -> None:
    directory, owner = fetched("Org/Tiny"), Owner()
    note_custody(directory, member("a", DIGEST), DIGEST)
    refused("Org/Tiny", "meshmoe rm --force")
    mark_in_use(directory, owner)
    with pytest.raises(RequestError, match="in use"):
        remove_model("Org/Tiny", force=True)
    del owner
    remove_model("Org/Tiny", force=True)
    assert not directory.exists()


def test_a_stopped_node_without_a_mesh_holds_nothing_back() -> None:
    directory = fetched("Org/Tiny")
    note_custody(directory, member("a", DIGEST, alone=True), DIGEST)
    remove_model("Org/Tiny")
    assert not directory.exists()
