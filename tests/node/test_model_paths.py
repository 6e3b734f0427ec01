"""Models by the names that people know them by."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.node.paths import find_model, model_name, place_for, remember, repository_of

NAME = "Qwen/Tiny-A1B"


@pytest.fixture(autouse=True)
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    return tmp_path / "data" / "meshmoe" / "models"


def cached(root: Path, commit: str) -> Path:
    snapshot = root / "hub" / "models--Qwen--Tiny-A1B" / "snapshots" / commit
    snapshot.mkdir(parents=True)
    return snapshot


def test_a_model_of_the_hubs_cache(tmp_path: Path) -> None:
    old, main = cached(tmp_path, "a" * 40), cached(tmp_path, "b" * 40)
    folder = main.parents[1]
    (folder / "refs").mkdir()
    (folder / "refs" / "main").write_text("b" * 40)
    assert find_model(NAME) == find_model(str(folder)) == find_model(str(main)) == main
    assert find_model(str(old)) == old
    assert model_name(main) == "Tiny-A1B"
    (main / "Tiny-A1B-Q4_0.gguf").touch()
    assert find_model(f"{NAME}:Q4_0") == main / "Tiny-A1B-Q4_0.gguf"


def test_a_model_that_was_fetched(data: Path) -> None:
    with pytest.raises(CheckpointError, match=f"`meshmoe model fetch {NAME}` gets it"):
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


def test_a_path_that_is_not_utf_8_is_refused_for_what_it_is(tmp_path: Path) -> None:
    place = tmp_path / os.fsdecode(b"mod\xe8le")
    place.mkdir()
    with pytest.raises(CheckpointError, match=r"mod\\xe8le' is not UTF-8 text, as the path of a model must be: rename"):
        find_model(str(place))
