"""Mishaps with downloads and caches of the kinds that users of other programs have reported."""

from __future__ import annotations

import gc
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console

from meshmoe.cli.manage.pull import fetched
from meshmoe.cli.options import MODEL_OR_NAME
from meshmoe.core.errors import CheckpointError
from meshmoe.core.units import format_size
from meshmoe.library.places import place_for
from meshmoe.model.checkpoint import Checkpoint
from tests.library.hub.hub_commands import hub as hub
from tests.library.hub.hub_support import REPO
from tests.library.hub.hub_user import GGUF, User, weights_of, write
from tests.library.hub.hub_user import published as published
from tests.library.hub.hub_user import user as user
from tests.model.store.stores import part_of
from tests.variants import slow_except

type NewUser = Callable[[str], User]

KINDS = ["gguf", "safetensors"]


def joined(name: str = REPO) -> Path:
    """Return the files that ``meshmoe join --model NAME`` would serve, after any download."""
    path = fetched(MODEL_OR_NAME.convert(name, None, None), Console())
    assert path is not None
    Checkpoint.open(path)
    return path


def publish(one: User, files: dict[str, int]) -> dict[str, bytes]:
    """Replace the repository by GGUF files, each with the weights of one of the three revisions."""
    contents = {name: (one.revisions[number] / GGUF).read_bytes() for name, number in files.items()}
    one.hub.directory = one.root / "repository"
    for name, content in contents.items():
        write(one.hub.directory / name, content)
    return contents


def cache_repository(one: User) -> Path:
    """Put what `publish` has published so far into Hugging Face's cache, and return the snapshot."""
    one.revisions = [*one.revisions, one.hub.directory]
    return one.hf_download("main")


def test_files_of_one_name_in_two_folders_of_a_repository_stay_apart(user: NewUser) -> None:
    one = user("gguf")
    contents = publish(one, {f"small/{GGUF}": 0, f"large/{GGUF}": 1})
    for path in contents:
        assert one.run("pull", f"{REPO}:{path}").exit_code == 0
    one.hub.asked.clear()
    for path, content in contents.items():
        assert weights_of(joined(f"{REPO}:{path}")) == {content}
    assert not one.hub.asked


@pytest.mark.parametrize(
    ("cached", "closer", "tag"),
    slow_except(
        [
            ("m-UD-Q4_K_M.gguf", GGUF, ":Q4_K_M"),
            ("m-UD-Q4_K_M.gguf", GGUF, ""),
            ("m-I-Compact.gguf", "Compact.gguf", ":COMPACT"),
        ],
        ("m-UD-Q4_K_M.gguf", GGUF, ":Q4_K_M"),
    ),
)
def test_a_tag_means_the_same_file_whatever_is_cached(user: NewUser, cached: str, closer: str, tag: str) -> None:
    one = user("gguf")
    publish(one, {cached: 0})
    cache_repository(one)
    contents = publish(one, {closer: 1})
    assert weights_of(joined(REPO + tag)) == {contents[closer]}


def test_a_cached_variant_is_used_if_the_hub_has_nothing_closer_or_is_down(user: NewUser, caplog) -> None:
    one = user("gguf")
    publish(one, {"m-UD-Q4_K_M.gguf": 0})
    snapshot = cache_repository(one)
    one.hub.refusals = [(404, "")]
    assert joined(f"{REPO}:Q4_K_M").parent == snapshot
    assert "without a closer match for Q4_K_M" in caplog.text
    assert weights_of(joined(f"{REPO}:Q4_K_M")) == weights_of(snapshot)
    assert not one.hub.gets("m-UD-Q4_K_M.gguf")


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_download_that_was_deleted_by_hand_is_fetched_again(user: NewUser, kind: str) -> None:
    one = user(kind)
    shutil.rmtree(joined())
    assert weights_of(joined()) == weights_of(one.hub.directory)
    for file in (*joined().glob("*.gguf"), *joined().glob("*.safetensors")):
        file.unlink()
    assert weights_of(joined()) == weights_of(one.hub.directory)


@pytest.mark.parametrize("kind", slow_except(KINDS, "gguf"))
def test_a_truncated_file_in_the_hubs_cache_is_not_taken_for_the_model(user: NewUser, kind: str) -> None:
    one = user(kind)
    snapshot = one.hf_download("main")
    file = max(snapshot.iterdir(), key=lambda path: path.stat().st_size)
    os.truncate(file, file.stat().st_size - 1000)
    assert one.run("pull", REPO).exit_code == 0
    assert weights_of(joined()) == weights_of(one.hub.directory)


@pytest.mark.slow
def test_a_truncated_download_can_be_replaced_as_the_error_says(user: NewUser) -> None:
    one = user("gguf")
    file = joined() / GGUF
    os.truncate(file, file.stat().st_size - 1000)
    with pytest.raises(CheckpointError, match=r"is truncated.*download it again"):
        joined()
    assert f"{file} has been changed since its download, so it is not replaced: move" in one.run("pull", REPO).stderr
    file.unlink()
    assert weights_of(joined()) == weights_of(one.hub.directory)


@pytest.mark.parametrize("ending", [b"\n", b"\r\n\r\n"])
def test_a_copied_cache_with_a_newline_in_its_ref_needs_no_hub(user: NewUser, ending: bytes) -> None:
    one = user("safetensors")
    snapshot = one.hf_download("main")
    write(snapshot.parents[1] / "refs/main", snapshot.name.encode() + ending)
    one.hub.refusals = [(404, "")] * 9
    assert joined() == snapshot


def test_a_cache_without_refs_is_not_downloaded_again(user: NewUser, monkeypatch: pytest.MonkeyPatch) -> None:
    one = user("safetensors")
    snapshot = one.hf_download("main")
    shutil.rmtree(snapshot.parents[1] / "refs")
    with monkeypatch.context() as offline:
        offline.setattr("huggingface_hub.constants.is_offline_mode", lambda: True)
        with pytest.raises(CheckpointError, match=f"this machine has {REPO}@{snapshot.name[:12]}"):
            joined()
        assert joined(f"{REPO}@{snapshot.name[:12]}") == snapshot
    assert weights_of(joined()) == weights_of(snapshot)
    assert not one.hub.gets("model.safetensors")


def test_a_start_neither_asks_for_a_new_revision_nor_needs_the_hub(user: NewUser) -> None:
    one = user("gguf")
    before = weights_of(joined())
    one.hub.directory = one.revisions[1]
    one.hub.asked.clear()
    assert weights_of(joined()) == before
    assert not one.hub.asked


@pytest.mark.parametrize("kind", slow_except(KINDS, "gguf"))
def test_updates_and_rm_leave_nothing_behind(user: NewUser, kind: str) -> None:
    one = user(kind)
    one.pull(name=REPO)
    one.join()
    one.hub.directory = one.revisions[1]
    one.pull(name=REPO)
    gc.collect()  # a stopped node holds no locks
    removed = one.run("rm", REPO)
    assert removed.exit_code == 0, removed.output
    assert not list(one.roots[0].rglob("*"))


@pytest.mark.slow
def test_weights_that_two_names_share_are_counted_once(user: NewUser) -> None:
    one = user("gguf")
    for name in one.names:
        one.pull(name=name)
    size = format_size((one.hub.directory / GGUF).stat().st_size)
    assert one.run("disk", "--clean").exit_code == 0  # the total includes the cached tokenizer
    assert f"{size}  in all" in one.run("disk").output
    output = one.run("rm", REPO).output
    assert output.startswith("deleted 0 B")
    assert f"{size} stay on disk for another model" in output
    assert weights_of(joined(one.names[1])) == weights_of(one.hub.directory)
    assert one.run("rm", one.names[1]).output.startswith(f"deleted {size}")


@pytest.mark.slow
def test_other_things_in_the_models_directory_are_ignored(user: NewUser) -> None:
    one = user("gguf")
    path = joined()
    root = one.roots[0]
    write(root / "llama.cpp/models/ggml-vocab.gguf", b"GGUF")
    write(root / "llama.cpp/config.json", b"[")
    write(root / ".DS_Store", b"\0")
    write(root / "org/.DS_Store", b"\0\xff")
    write(root / "org/notes.txt", b"my notes")
    write(path / f"._{GGUF}", b"\0\5\26\7")
    (root / "loop").symlink_to(root / "loop")
    (root / "org/loop").symlink_to(root / "org/loop")
    write(one.root / "cache/models--org--other/snapshots/x/a", b"").with_name("config.json").symlink_to("gone")
    (path / "loop").symlink_to(path / "loop")
    assert one.run("list").exit_code == 0
    assert joined() == path
    assert one.run("pull", f"{REPO}:Q4_K_M").exit_code == 0
    assert one.run("disk", "--clean").exit_code == 0
    assert one.run("rm", REPO).exit_code == 0


@pytest.mark.slow
def test_models_return_with_the_drive_of_storage(user: NewUser) -> None:
    one = user("gguf")
    drive = one.root / "drive"
    drive.mkdir()
    assert one.run("settings", "set", "storage", drive).exit_code == 0
    path = joined()
    drive.rename(one.root / "away")
    drive.mkdir()
    for words in (("pull", one.names[1]), ("disk", "--clean"), ("list",)):
        assert "mount its drive" in one.run(*words).stderr
    assert not list(drive.iterdir())
    drive.rmdir()
    (one.root / "away").rename(drive)
    one.hub.asked.clear()
    assert joined() == path
    assert not one.hub.asked


def test_a_model_outlives_the_blob_that_it_was_taken_from(user: NewUser) -> None:
    one = user("gguf")
    one.ollama_pull()
    joined()
    shutil.rmtree(one.root / "ollama")
    assert weights_of(joined()) == weights_of(one.hub.directory)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_whole_model_can_follow_a_part_and_rm_deletes_both(user: NewUser, kind: str) -> None:
    one = user(kind)
    part_of(one.hub.directory, place_for(REPO), 0)
    one.pull(name=REPO)
    assert weights_of(joined()) == weights_of(one.hub.directory)
    assert one.run("rm", REPO).exit_code == 0
    assert not list(one.roots[0].rglob("*"))
