"""Models by the names that people know them by."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from meshmoe.cli.options import MODEL
from meshmoe.core.errors import CheckpointError
from meshmoe.library.places import find_model, needs_download, place_for, remember, repository_of
from meshmoe.state.paths import model_name

NAME = "Qwen/Tiny-A1B"


@pytest.fixture(autouse=True)
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    return tmp_path / "data" / "meshmoe" / "models"


def cached(root: Path, commit: str, branch: str = "main") -> Path:
    snapshot = root / "hub" / "models--Qwen--Tiny-A1B" / "snapshots" / commit
    snapshot.mkdir(parents=True)
    (snapshot.parents[1] / "refs").mkdir(exist_ok=True)
    (snapshot.parents[1] / "refs" / branch).write_text(commit)
    return snapshot


def test_a_model_of_the_hubs_cache(tmp_path: Path) -> None:
    old, main = cached(tmp_path, "a" * 40), cached(tmp_path, "b" * 40)
    folder = main.parents[1]
    touch(main, "config.json", "tokenizer.json", "model.safetensors")
    assert find_model(NAME) == find_model(str(folder)) == find_model(str(main)) == main
    assert find_model(str(old)) == old
    assert model_name(main) == "Tiny-A1B"
    (main / "Tiny-A1B-Q4_0.gguf").touch()
    assert find_model(f"{NAME}:Q4_0") == main / "Tiny-A1B-Q4_0.gguf"


def test_a_model_that_was_fetched(data: Path) -> None:
    with pytest.raises(CheckpointError, match=f"`meshmoe pull {NAME}` gets it"):
        find_model(NAME)
    place = place_for(NAME)
    assert place == data / "Tiny-A1B"
    place.mkdir(parents=True)
    assert place_for(NAME) == place, "an earlier version has fetched it"
    remember(NAME, place)
    remember(NAME, place)
    assert find_model(NAME) == place_for(NAME) == place
    assert model_name(find_model(NAME)) == "Tiny-A1B"
    assert place_for(f"{NAME}:Q4_0") == data / "Tiny-A1B-Q4_0"
    assert place_for("other/Tiny-A1B") == data / "other-Tiny-A1B", "equal names, other weights"


def test_a_directory_stays_what_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / NAME).mkdir(parents=True)
    assert find_model(NAME) == Path(NAME)
    assert find_model("./nowhere") == Path("nowhere")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert find_model(f"~/{NAME}") == tmp_path / NAME


@pytest.mark.parametrize(
    "copied",
    [NAME, f" {NAME}\n", f"https://huggingface.co/{NAME}", f"https://hub.lan/{NAME}/tree/main", f"hf.co/{NAME}/"],
)
def test_the_address_of_a_page(copied: str) -> None:
    assert repository_of(copied) == NAME


def touch(directory: Path, *names: str) -> None:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch()


def test_a_tag_selects_the_same_file_in_the_cache_and_in_a_directory(tmp_path: Path) -> None:
    snapshot = cached(tmp_path, "a" * 40)
    touch(snapshot, "T-BF16.gguf", "T-F16.gguf", "A-mmproj-F16.gguf", "T-Q2_K.gguf", "T-Q2_K_L.gguf", "T-Q4_K_M.gguf")
    for where in (NAME, snapshot, snapshot.parents[1]):
        assert find_model(f"{where}:f16") == snapshot / "T-F16.gguf"
        assert find_model(f"{where}:Q2_K") == snapshot / "T-Q2_K.gguf"
    assert find_model(NAME) == snapshot / "T-Q4_K_M.gguf"
    assert find_model(f"https://huggingface.co/{NAME}/blob/main/T-Q2_K_L.gguf") == snapshot / "T-Q2_K_L.gguf"
    assert needs_download(f"{NAME}:Q4")
    assert needs_download(f"{NAME}@other-branch")
    touch(snapshot, "U-Q2_K.gguf")
    with pytest.raises(CheckpointError, match=r"several GGUF models that match Q2_K: .* TAG of T-Q2_K, U-Q2_K"):
        needs_download(f"{NAME}:Q2_K")


def test_the_hub_decides_between_cached_quantizations_unless_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    touch(cached(tmp_path, "a" * 40), "T-Q2_K.gguf", "T-Q8_0.gguf")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    assert needs_download(NAME)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(CheckpointError, match="TAG of Q2_K, Q8_0"):
        needs_download(NAME)


def test_a_snapshot_counts_only_if_it_is_the_revision_and_complete(tmp_path: Path, data: Path) -> None:
    old, main = cached(tmp_path, "a" * 40, "step1000"), cached(tmp_path, "b" * 40)
    touch(old, "config.json", "tokenizer.json", "model.safetensors", "T-Q8_0.gguf")
    touch(main, "config.json", "model-00001-of-00002.safetensors", "T-Q8_0-00001-of-00002.gguf")
    touch(data / "Tiny-A1B", "config.json", ".model.safetensors.0123.part")
    remember(NAME, data / "Tiny-A1B")
    assert needs_download(NAME)
    assert needs_download(f"{NAME}:Q8_0")
    assert find_model(f"{NAME}@step1000") == find_model(str(old.parents[1])) == old
    assert find_model(f"{NAME}:Q8_0@step1000") == old / "T-Q8_0.gguf"
    touch(main, "model-00002-of-00002.safetensors", "tokenizer.json")
    touch(main.parents[1], f"trees/{main.name}.json")
    (main.parents[1] / f"trees/{main.name}.json").write_text('{"files": {"chat_template.jinja": {}}}')
    assert needs_download(NAME)
    touch(main, "chat_template.jinja")
    assert find_model(NAME) == main
    assert find_model(f"{NAME}@aaaaaaa") == old
    touch(data / "Tiny-A1B", "model.safetensors")
    assert find_model(NAME) == data / "Tiny-A1B"


def test_two_names_never_share_a_directory(data: Path) -> None:
    places = []
    for name in ("a/m:Q8_0", "a/m-Q8_0", "b/m-Q8_0", "a/m@Q8_0", "a/m:Q8_0/m-Q8_0.gguf"):
        places.append(place_for(name))
        places[-1].mkdir(parents=True)
        remember(name, places[-1])
        assert place_for(name) == places[-1]
    assert {place.parent for place in places} == {data}


def test_a_path_that_is_not_utf_8_is_refused_for_what_it_is(tmp_path: Path) -> None:
    place = tmp_path / os.fsdecode(b"mod\xe8le")
    place.mkdir()
    with pytest.raises(CheckpointError, match=r"mod\\xe8le' is not UTF-8 text, as the path of a model must be: rename"):
        find_model(str(place))


def test_a_directory_that_may_not_be_entered_is_named_as_such(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise PermissionError(errno.EACCES, "Permission denied")

    with monkeypatch.context() as patch, pytest.raises(CheckpointError, match="cannot be read: Permission denied"):
        patch.setattr(Path, "stat", refuse)  # Root, who runs CI, may enter any directory.
        MODEL.convert(tmp_path, None, None)
