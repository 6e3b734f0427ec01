"""After a download, a name stands for the revision that was asked for, or else for the last complete one."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from meshmoe.cli.manage.show import show
from meshmoe.cli.plan.commands import plan
from meshmoe.core.errors import CheckpointError
from meshmoe.encoders.vision.mmproj import find_mmproj
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.places import find_model, needs_download, remember
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files import local
from meshmoe.model.store.partial import open_model
from tests.encoders.vision.mmproj_support import MMPROJ, SMOLVLM
from tests.library.hub.hub_commands import hub as hub
from tests.library.hub.hub_commands import run
from tests.library.hub.hub_support import REPO, Hub
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf


@pytest.fixture(scope="module")
def revisions(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("revisions")
    found = {
        "single": make_tiny_checkpoint("qwen3_moe", root / "single", seed=1),
        "sharded": make_tiny_checkpoint("qwen3_moe", root / "sharded", seed=2, max_shard_bytes=600_000),
        "retrained": make_tiny_checkpoint("qwen3_moe", root / "retrained", seed=3, max_shard_bytes=600_000),
    }
    (found["single"] / "chat_template.jinja").write_text("{{ messages }}")
    for name in ("Q4_0", "Q4_K_M"):
        (root / name).mkdir()
        found[name] = shutil.copyfile(SMOLVLM, root / name / f"m-{name}.gguf").parent
    return found


def as_first_release(directory: Path) -> None:
    for name in (local.RECORD_FILE, local.WRITTEN_FILE):
        (directory / name).unlink()


def visible(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.glob("[!.]*")}


@pytest.mark.slow
@pytest.mark.parametrize("order", ["single sharded single", "Q4_0 Q4_K_M single Q4_0"])
def test_an_update_leaves_only_the_new_revision(hub: Hub, revisions: dict[str, Path], order: str) -> None:
    for name in order.split():
        hub.directory = revisions[name]
        run(REPO)
        assert visible(find_model(REPO)) == visible(hub.directory)


def test_a_failed_update_leaves_the_old_revision_and_resumes(hub: Hub, revisions: dict[str, Path]) -> None:
    hub.directory = revisions["sharded"]
    run(REPO)
    hub.directory = revisions["retrained"]
    first, *_, last = sorted(path.name for path in hub.directory.glob("*.safetensors"))
    hub.spoiled = last, -2
    with pytest.raises(CheckpointError, match="arrived damaged"):
        run(REPO)
    assert not needs_download(REPO)
    assert visible(find_model(REPO)) == visible(revisions["sharded"])
    hub.spoiled = "", -1
    run(REPO)
    assert visible(find_model(REPO)) == visible(revisions["retrained"])
    assert len(hub.gets(first)) == 2, "once for each revision"


def test_an_unusable_revision_does_not_replace_one_that_works(
    hub: Hub, revisions: dict[str, Path], tmp_path: Path
) -> None:
    hub.directory = revisions["single"]
    run(REPO)
    hub.directory = shutil.copytree(revisions["single"], tmp_path / "broken")
    os.truncate(hub.directory / "model.safetensors", 100_000)
    with pytest.raises(CheckpointError, match="cannot be served"):
        run(REPO)
    assert visible(find_model(REPO)) == visible(revisions["single"])


def test_a_commit_that_was_interrupted_is_finished(hub: Hub, revisions: dict[str, Path]) -> None:
    hub.directory = revisions["single"]
    run(REPO)
    hub.directory = revisions["sharded"]
    with pytest.MonkeyPatch.context() as patch:
        replace = Path.replace

        def fail_midway(path: Path, target: Path) -> Path:
            if target.name.startswith("model-00002") and target.parent.name != local.STAGING:
                raise OSError(5, "power failure")
            return replace(path, target)

        patch.setattr(Path, "replace", fail_midway)
        with pytest.raises(CheckpointError, match="power failure"):
            run(REPO)
    assert visible(find_model(REPO)) == visible(revisions["sharded"])


@pytest.mark.slow
def test_weights_left_behind_by_an_earlier_release_are_refused_until_the_next_fetch(
    hub: Hub, revisions: dict[str, Path]
) -> None:
    hub.directory = revisions["sharded"]
    run(REPO)
    directory = find_model(REPO)
    as_first_release(directory)
    os.utime(shutil.copy(revisions["single"] / "model.safetensors", directory), (0, 0))
    remember(REPO, directory)
    with pytest.raises(CheckpointError, match="has the weights of two revisions"):
        Checkpoint.open(directory)
    run(REPO)
    assert visible(directory) == visible(hub.directory)


def test_the_users_own_files_are_never_deleted(hub: Hub, revisions: dict[str, Path], tmp_path: Path) -> None:
    target = shutil.copytree(revisions["single"], tmp_path / "mine")
    hub.directory = revisions["sharded"]
    with pytest.raises(CheckpointError, match="is not part of org/tiny-moe but would be loaded with it"):
        run(REPO, "--to", target)
    assert visible(target) == visible(revisions["single"])


@pytest.mark.slow
@pytest.mark.parametrize("edited", ["model.safetensors", "config.json", "chat_template.jinja"])
def test_a_fine_tune_in_the_target_directory_is_not_replaced(hub, revisions, tmp_path, edited):
    hub.directory = revisions["single"]
    mine = shutil.copytree(hub.directory, tmp_path / "mine")
    (mine / edited).write_bytes((mine / edited).read_bytes()[:-1] + b" ")
    before = visible(mine)
    for _ in range(2):
        with pytest.raises(CheckpointError, match=f"{edited} is not meshmoe's download"):
            run(REPO, "--to", str(mine))
        assert visible(mine) == before


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize("own", ["preprocessor_config.json", "converted-F16.gguf"])
@pytest.mark.slow
def test_an_update_keeps_the_files_that_the_user_added(
    hub: Hub, revisions: dict[str, Path], own: str, has_record: bool
) -> None:
    hub.directory = revisions["sharded"]
    run(REPO)
    directory = find_model(REPO)
    (directory / own).write_bytes(b"mine")
    if not has_record:
        as_first_release(directory)
    hub.directory = revisions["retrained"]
    run(REPO)
    assert visible(directory) == visible(hub.directory) | {own: b"mine"}


@pytest.mark.slow
@pytest.mark.parametrize("has_record", [True, False])
def test_a_gguf_download_does_not_make_the_users_checkpoint_stale(
    hub: Hub, revisions: dict[str, Path], tmp_path: Path, has_record: bool
) -> None:
    target = shutil.copytree(revisions["single"], tmp_path / "mine")
    hub.directory = revisions["Q4_0"]
    run(f"{REPO}:Q4_0", "--to", target)
    if not has_record:
        as_first_release(target)
    run(f"{REPO}:Q4_0", "--to", target)
    hub.directory = revisions["sharded"]
    with pytest.raises(CheckpointError, match="is not part of org/tiny-moe but would be loaded with it"):
        run(REPO, "--to", target)
    assert visible(target) == visible(revisions["single"]) | visible(revisions["Q4_0"])


@pytest.mark.slow
def test_gguf_models_share_a_directory_and_keep_their_own_encoders(hub: Hub, tmp_path: Path) -> None:
    target, (metadata, tensors) = tmp_path / "models", read_gguf(MMPROJ)
    encoders = {}
    for name in ("Alpha", "Beta"):
        hub.directory = tmp_path / name
        hub.directory.mkdir()
        for quantization in ("Q2_K", "Q4_K_M"):
            shutil.copyfile(SMOLVLM, hub.directory / f"{name}-{quantization}.gguf")
        mmproj = rewrite_gguf(hub.directory / "mmproj-F16.gguf", metadata | {"general.name": name}, tensors)
        url = f"{hub.url}/{REPO}/blob/main/{name}-Q2_K.gguf"
        encoders[url] = mmproj.read_bytes()
        run(url, "--to", target)
    assert not list(target.glob("*Q4_K_M*"))
    for url, encoder in encoders.items():
        assert find_model(url) == target / url.rpartition("/")[2]
        assert find_mmproj(Checkpoint.open(find_model(url))).path.read_bytes() == encoder


@pytest.mark.slow
def test_an_index_of_another_build_is_ignored(hub: Hub, revisions: dict[str, Path]) -> None:
    shutil.copytree(revisions["sharded"], hub.directory, dirs_exist_ok=True)
    index = hub.directory / "model.safetensors.index.json"
    index.write_text(re.sub(r"-of-\d{5}", "-of-00013", index.read_text()))
    run(REPO)
    found = open_model(find_model(REPO))
    assert found.manifest() == Checkpoint.open(revisions["sharded"]).manifest()


@pytest.mark.slow
def test_rope_factors_that_come_after_the_head_of_a_file(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    metadata, tensors = read_gguf(SMOLVLM)
    factors = np.arange(1, metadata["llama.rope.dimension_count"] // 2 + 1, dtype=np.float32)
    file = rewrite_gguf(hub.directory / "m.gguf", metadata, tensors | {"rope_freqs.weight": factors})
    monkeypatch.setattr("meshmoe.library.hub.remote.HEAD_BYTES", file.stat().st_size - 1000)
    run(REPO)
    assert open_model(find_model(REPO)).config.rope_parameters["long_factor"] == factors.tolist()


@pytest.mark.slow
def test_another_spelling_is_the_same_download_and_other_programs_files_stay(hub, revisions, tmp_path):
    hub.directory, target = revisions["single"], tmp_path / "own"
    target.mkdir()
    (target / ".video.mp4.part").touch()
    run(REPO, "--to", target)
    assert (target / ".video.mp4.part").exists()
    assert not needs_download(REPO.upper())
    assert find_model(REPO.upper()) == target


@pytest.mark.parametrize("revision", ["sharded", "Q4_0"])
def test_info_describes_a_model_without_downloading_it(hub, revisions, tmp_path, monkeypatch, revision) -> None:
    shutil.copytree(revisions[revision], hub.directory, dirs_exist_ok=True)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "own cache"))
    result = CliRunner().invoke(show, [REPO, "--json", "--socket", str(tmp_path / "none")], catch_exceptions=False)
    found = json.loads(result.stdout)
    whole = open_model(next(hub.directory.glob("*.gguf"), hub.directory), tmp_path / "own cache")
    assert found["expert_bytes_total"] == sum(map(whole.expert_bytes, whole.experts()))
    assert (found["trunk_bytes"], found["experts_here"], found["mesh"]) == (whole.trunk_bytes, 0, None)
    assert needs_download(REPO)
    assert not list((tmp_path / "own cache").rglob(".info-*"))


def test_plan_predicts_for_a_model_without_downloading_it(hub, revisions, tmp_path, monkeypatch) -> None:
    shutil.copytree(revisions["sharded"], hub.directory, dirs_exist_ok=True)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "own cache"))
    (tmp_path / "pc.toml").write_text('[nodes.pc]\nram = "16GB"')
    from_hub, from_disk = (
        CliRunner().invoke(plan, [model, str(tmp_path / "pc.toml"), "--json"], catch_exceptions=False).stdout
        for model in (REPO, str(hub.directory))
    )
    assert json.loads(from_hub) == json.loads(from_disk)
    assert needs_download(REPO)
