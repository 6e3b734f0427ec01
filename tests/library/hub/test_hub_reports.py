"""Accidents with models on disk that users of Ollama, llama.cpp, huggingface_hub, LM Studio and exo have reported."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, BinaryIO

import pytest
from click.testing import CliRunner
from rich.console import Console

from meshmoe.cli.main import cli
from meshmoe.cli.manage.pull import fetched
from meshmoe.core.errors import CheckpointError
from meshmoe.library.hub.client import RangeReader
from meshmoe.library.places import find_model, needs_download
from meshmoe.model.files import local
from meshmoe.model.store.unit_names import ORIGIN_FILE
from tests.library.hub.hub_commands import hub as hub
from tests.library.hub.hub_support import REPO
from tests.library.hub.hub_user import GGUF, Killed, User, weights_of, write
from tests.library.hub.hub_user import published as published
from tests.library.hub.hub_user import user as user
from tests.variants import slow_except

KINDS = slow_except(["gguf", "safetensors"], "gguf")


def weights_file(directory: Path) -> Path:
    return max((path for path in directory.glob("[!.]*")), key=lambda path: path.stat().st_size)


def succeed(one: User, *words: object) -> str:
    result = one.run(*words)
    assert result.exit_code == 0, result.output
    return result.output


def interrupt(one: User) -> Path:
    """Leave a partial download of the weights, and return it."""
    append_to = RangeReader.append_to

    def append_and_die(reader: RangeReader, out: BinaryIO, file: str, *rest: Any) -> None:
        append_to(reader, out, file, *rest)
        if file.endswith((".gguf", ".safetensors")):
            raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RangeReader, "append_to", append_and_die)
        CliRunner().invoke(cli, ["pull", REPO])
    (part,) = one.roots[0].rglob("*.part")
    return part


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("share", slow_except([0.5, 1.5], 0.5))
def test_a_damaged_partial_download_does_not_block_later_ones(user, kind: str, share: float) -> None:
    one = user(kind)
    part = interrupt(one)
    part.write_bytes(bytes(int(share * part.stat().st_size)))  # as after a power cut
    if one.run("pull", REPO).exit_code:
        assert not part.exists()
        succeed(one, "pull", REPO)
    assert weights_of(find_model(REPO)) == weights_of(one.hub.directory)


@pytest.mark.slow
@pytest.mark.parametrize("is_update", [False, True])
def test_rm_frees_an_interrupted_download(user, is_update: bool) -> None:
    one = user("gguf")
    if is_update:
        one.pull(name=REPO)
        one.hub.directory = one.revisions[1]
    interrupt(one)
    succeed(one, "rm", REPO)
    assert not list(one.roots[0].iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("record", [local.RECORD_FILE, local.WRITTEN_FILE, ORIGIN_FILE])
def test_an_emptied_record_stops_no_command_and_costs_no_download(user, record: str) -> None:
    one = user("gguf")
    one.pull(name=REPO)
    (find_model(REPO) / record).write_bytes(b"")
    succeed(one, "list")
    one.pull(name=REPO)
    assert not one.hub.gets(GGUF)


@pytest.mark.slow
@pytest.mark.parametrize("is_whole", [False, True])
def test_what_was_deleted_by_hand_is_downloaded_again(user, is_whole: bool) -> None:
    one = user("safetensors")
    one.pull()
    directory = find_model(REPO)
    weights_file(directory).unlink()
    if is_whole:
        shutil.rmtree(directory)
    assert needs_download(REPO)
    assert ("unfinished download" in succeed(one, "list")) != is_whole
    one.pull()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_the_hidden_files_of_macos_are_not_taken_for_weights(user, kind: str) -> None:
    one = user(kind)
    one.pull(name=REPO)
    directory = find_model(REPO)
    snapshot = one.hf_download("main")
    for path in [*one.roots[0].rglob("*"), *(one.root / "cache").rglob("*")]:
        write(path.with_name(f"._{path.name}"), b"\x00\x05\x16\x07\xff" + bytes(4091))
        write(path.with_name(".DS_Store"), b"\x00\x00\x00\x01Bud1\xff")
    assert local.weight_files(directory) == [weights_file(directory)]
    one.hub.directory = one.revisions[1]
    succeed(one, "pull", REPO)
    succeed(one, "rm", REPO)
    assert find_model(REPO) == snapshot
    assert "downloaded" not in succeed(one, "list")


@pytest.mark.slow
def test_broken_links_and_empty_snapshots_in_the_cache_hide_only_their_own_model(user) -> None:
    one = user("gguf")
    snapshot = one.hf_download("main")
    (snapshot.parent / ("f" * 40)).mkdir()
    (snapshot / "m-Q8_0.gguf").symlink_to("../../blobs/gone")
    assert find_model(REPO) == snapshot
    assert needs_download(f"{REPO}:Q8_0")


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_download_that_is_a_link_to_another_drive(user, is_whole: bool) -> None:
    one = user("gguf")
    one.pull(name=REPO)
    path = find_model(REPO) if is_whole else find_model(REPO) / GGUF
    drive = one.root / "drive"
    drive.mkdir()
    path.symlink_to(shutil.move(path, drive))
    one.pull(name=REPO)
    assert not one.hub.gets(GGUF)
    drive.rename(one.root / "ejected")
    succeed(one, "list")
    with pytest.raises(CheckpointError, match="mount its drive"):
        fetched(REPO, Console())
    (one.root / "ejected").rename(drive)
    succeed(one, "rm", REPO)
    assert needs_download(REPO)
    one.pull(name=REPO)
    assert (find_model(REPO) / GGUF).resolve().is_relative_to(drive)


@pytest.mark.slow
def test_a_loop_of_links_stops_no_command(user) -> None:
    one = user("gguf")
    one.pull(name=REPO)
    for place in (one.roots[0], one.roots[0] / "org", find_model(REPO)):
        (place / "loop").symlink_to("loop")
    for words in (["list"], ["disk"], ["pull", f"{REPO}:Q4_K_M"], ["rm", REPO]):
        succeed(one, *words)


@pytest.mark.slow
def test_a_file_that_the_publisher_has_renamed_leaves_no_orphan(user) -> None:
    one = user("gguf")
    one.pull(name=REPO)
    one.hub.directory = write(one.root / "new/n-Q4_K_M.gguf", (one.revisions[0] / GGUF).read_bytes()).parent
    one.pull(name=REPO)
    assert [path.name for path in one.roots[0].rglob("*.gguf")] == ["n-Q4_K_M.gguf"]


@pytest.mark.slow
def test_a_renamed_directory_is_found_updated_and_deleted(user) -> None:
    one = user("safetensors")
    one.pull()
    directory = find_model(REPO).rename(one.roots[0] / "mine")
    assert find_model(REPO.upper()) == directory
    one.update()
    succeed(one, "rm", REPO.upper())
    assert not list(one.roots[0].iterdir())
