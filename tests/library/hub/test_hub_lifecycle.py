"""Whatever a user does with models, no file of theirs or of a mesh changes, and nothing is fetched twice."""

from __future__ import annotations

import gc
import shutil

import msgspec
import pytest

from meshmoe.cli.join import join
from meshmoe.cli.join_options import dry_run
from meshmoe.library.places import find_model, needs_download
from meshmoe.mesh.gossip.whereabouts import MemberRecord, Standing
from meshmoe.model.files import local
from meshmoe.state.paths import MESH_FILE, ROSTER_FILE, model_name, state_dir
from tests.library.hub.hub_commands import hub as hub
from tests.library.hub.hub_support import COMMIT, REPO
from tests.library.hub.hub_user import GGUF, User, write
from tests.library.hub.hub_user import published as published
from tests.library.hub.hub_user import user as user
from tests.variants import slow_except

ACTIONS = [
    *(User.pull, User.pull, User.pull_to, User.update, User.kill, User.edit, User.bring_own_copy, User.move),
    *(User.remove, User.clean, User.hf_download, User.ollama_pull, User.join, User.restart, User.restart),
    *(User.remove_any, User.start_mesh, User.restart_mesh),
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_sequences(user, seed: int) -> None:
    one = user(("gguf", "safetensors")[seed % 2], seed)
    begin = [User.pull, User.start_mesh] if seed >= 8 else []
    for action in [*begin, *one.rng.choices(ACTIONS, k=8 if seed == 1 else 30), User.restart_mesh]:
        print(action.__name__)  # noqa: T201 - shown if the test fails
        action(one)
        one.check()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gguf", "safetensors"])
def test_an_update_goes_beside_the_revision_that_a_mesh_needs(user, kind: str) -> None:
    one = user(kind)
    one.names = [REPO]
    one.pull()
    one.start_mesh()
    old = find_model(REPO)
    assert "beside" not in one.pull().stderr, "nothing has changed"
    one.hub.directory = one.revisions[1]
    kept = f"{REPO}@{COMMIT[:12]}"
    said = one.pull().stderr
    assert f"`meshmoe model use {REPO}`" in said and f"`meshmoe rm {kept}`" in said
    new = find_model(REPO)
    assert new != old and model_name(new) == model_name(old) and find_model(model_name(old)) == new
    assert find_model(kept) == old
    one.restart_mesh()
    gc.collect()
    assert "custody" in one.run("rm", kept).stderr
    one.check()

    shutil.rmtree(state_dir("desk"))
    assert kept in one.run("list").stdout
    assert one.run("rm", kept).exit_code == 0
    assert not old.exists() and find_model(REPO) == new


@pytest.mark.slow
def test_a_member_keeps_its_revision_after_the_update_is_deleted(user) -> None:
    one = user("gguf")
    one.names = [REPO]
    one.pull()
    one.start_mesh()
    one.update()
    assert one.remove().exit_code == 0
    assert needs_download(REPO)
    one.restart_mesh()


@pytest.mark.slow
def test_the_first_node_of_an_insecure_mesh_keeps_its_revision_while_it_has_members(user) -> None:
    one = user("gguf")
    one.names = [REPO]
    one.pull()
    one.start_mesh()
    (state_dir("desk") / MESH_FILE).unlink()
    old = find_model(REPO)
    one.update()
    new = find_model(REPO)
    assert new != old

    flags = {"model": REPO, "name": "desk", "insecure": True, "listen": "127.0.0.1:0"}
    for standing, expected in {Standing.MEMBER: old, Standing.LEFT: old, Standing.FORGOTTEN: new}.items():
        roster = [MemberRecord("attic", 1, standing, 0)]
        (state_dir("desk") / ROSTER_FILE).write_bytes(msgspec.msgpack.encode(roster))
        assert dry_run(join, flags)[1] == expected
        assert dry_run(join, flags | {"new_mesh": True})[1] == new


@pytest.mark.slow
def test_a_file_that_is_added_changes_the_meshs_model_and_one_that_is_restored_does_not(user, tmp_path) -> None:
    one = user("safetensors")
    one.hub.directory = shutil.copytree(one.revisions[0], tmp_path / "changing")
    one.pull()
    one.start_mesh()
    old = find_model(REPO)
    (old / "tokenizer.json").unlink()
    one.pull()
    assert find_model(REPO) == old
    write(one.hub.directory / "added_tokens.json", b"{}")
    one.pull()
    assert find_model(REPO) != old
    one.restart_mesh()


@pytest.mark.slow
def test_a_needed_directory_of_the_users_choice_is_not_updated_and_erasing_it_warns(user) -> None:
    one = user("safetensors")
    one.pull("--to", one.root / "to-0")
    one.start_mesh()
    one.hub.directory = one.revisions[1]
    for options in ((), ("--to", one.root / "to-0")):
        assert "so it is not changed" in one.pull(*options).stderr
        one.check()
    assert f"warning: {one.root / 'to-0'} is in the custody" in one.run("disk", "--erase", "--yes").stderr


@pytest.mark.parametrize("release", slow_except(["current", "028c5d08", "8900a2f"], "028c5d08"))
@pytest.mark.parametrize("edited", slow_except(["config.json", "model.safetensors"], "config.json"))
def test_an_edited_download_survives_an_update_and_rm(user, release: str, edited: str) -> None:
    one = user("safetensors")
    one.pull()
    directory = find_model(REPO)
    for name in {"028c5d08": [local.WRITTEN_FILE], "8900a2f": [local.WRITTEN_FILE, local.RECORD_FILE]}.get(release, ()):
        (directory / name).unlink()
    one.edit(directory / edited)
    assert edited in one.pull().stderr
    one.update()
    one.check()
    result = one.remove()
    one.check()
    if (release, edited) != ("8900a2f", "model.safetensors"):  # without its weights, nothing shows what was downloaded
        assert result.exit_code == 0
        assert [path.name for path in directory.iterdir()] == [edited]


@pytest.mark.slow
def test_weights_are_stored_once_for_all_names_but_not_linked_to_another_programs(user) -> None:
    one = user("gguf")
    one.ollama_pull()
    for name in one.names:
        one.pull(name=name)
    assert len({path.stat().st_ino for path in one.root.rglob("*.gguf")}) == 1
    assert {path.stat().st_nlink for path in one.root.glob("ollama/blobs/*")} == {1}
    assert not one.hub.gets(GGUF)
    one.pull_to()
    assert next(one.root.glob(f"to-*/{GGUF}")).stat().st_nlink == 1, "the user may edit it"


def test_a_pull_separates_an_earlier_releases_link_from_ollamas_file(user) -> None:
    one = user("gguf")
    one.ollama_pull()
    one.pull(name=REPO)
    (blob,) = one.root.glob("ollama/blobs/*")
    ours = find_model(REPO) / GGUF
    ours.unlink()
    ours.hardlink_to(blob)
    one.pull(name=f"{REPO}:Q4_K_M")
    assert blob.stat().st_nlink == 2, "no further download is linked to it"
    one.pull(name=REPO)
    assert (blob.stat().st_nlink, ours.read_bytes()) == (1, blob.read_bytes())
    assert one.run("rm", *one.names).exit_code == 0
    assert not list(one.root.rglob("*.gguf"))


def test_a_download_of_an_earlier_release_is_shared_and_stays_deletable(user) -> None:
    one = user("gguf")
    one.pull(name=REPO)
    (find_model(REPO) / local.WRITTEN_FILE).unlink()
    one.pull(name=f"{REPO}:Q4_K_M")
    assert (find_model(REPO) / GGUF).stat().st_nlink == 2
    assert one.run("rm", *one.names).exit_code == 0
    assert not list(one.root.rglob("*.gguf"))


@pytest.mark.slow
def test_a_cached_copy_without_its_stop_tokens_is_completed(user, caplog) -> None:
    from rich.console import Console

    from meshmoe.cli.manage.pull import fetched
    from meshmoe.cli.options import MODEL_OR_NAME

    one = user("safetensors")
    snapshot = one.hf_download("main")
    (snapshot / "generation_config.json").unlink()
    one.hub.refusals = [(404, "")]
    assert fetched(MODEL_OR_NAME.convert(REPO, None, None), Console()) == snapshot
    assert "without generation_config.json" in caplog.text
    path = fetched(MODEL_OR_NAME.convert(REPO, None, None), Console())
    assert (path / "generation_config.json").exists()
    assert not one.hub.gets("model.safetensors")


@pytest.mark.parametrize("kind", slow_except(["gguf", "safetensors"], "gguf"))
@pytest.mark.parametrize("is_offline", [False, True])
def test_an_earlier_snapshot_serves_only_without_the_hub(user, caplog, monkeypatch, kind, is_offline) -> None:
    from rich.console import Console

    from meshmoe.cli.manage.pull import fetched
    from meshmoe.cli.options import MODEL_OR_NAME

    one = user(kind)
    one.hf_download("step1000")
    folder = one.root / "cache" / f"models--{REPO.replace('/', '--')}"
    write(folder / "snapshots" / ("b" * 40) / "config.json", b"{}")
    write(folder / "refs/main", b"b" * 40)
    assert needs_download(REPO), "another branch never stands in"
    snapshot = one.hf_download("main")
    write(folder / "refs/main", b"b" * 40)
    assert needs_download(f"{REPO}@bbbbbbbb")
    monkeypatch.setattr("meshmoe.library.hub_cache.is_offline", lambda: is_offline)
    one.hub.refusals = [(404, "")]
    assert fetched(MODEL_OR_NAME.convert(REPO, None, None), Console()) == snapshot
    assert caplog.text.count("the changes of a newer revision") == 1
    assert is_offline or fetched(MODEL_OR_NAME.convert(REPO, None, None), Console()) != snapshot


def test_a_download_of_another_revision_is_not_the_main_branch(user) -> None:
    one = user("safetensors")
    assert one.run("pull", REPO, "--revision", COMMIT).exit_code == 0
    assert needs_download(REPO)
    assert not needs_download(f"{REPO}@{COMMIT[:8]}")


def test_the_users_config_is_kept_in_a_directory_without_weights(user) -> None:
    one = user("safetensors")
    one.mine[write(one.root / "to-0/config.json", b"{}")] = b"{}"
    assert "config.json is not meshmoe's download" in one.pull("--to", one.root / "to-0").stderr
    one.check()


def test_a_download_has_the_digest_of_the_hubs_files(user) -> None:
    one = user("safetensors")
    one.pull(name=REPO)
    ours, theirs = (one.run("model", "manifest", model).stdout.strip() for model in (REPO, one.hub.directory))
    assert ours == theirs
    assert len(ours) == 40
