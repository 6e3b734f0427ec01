from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir
from meshmoe.state.paths import settle, state_dir


@pytest.fixture
def homeless(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A user without an entry in /etc/passwd and without $HOME; the temporary directory is the test's."""

    def home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", home)
    for variable in ("XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def test_without_a_home_the_state_directory_is_enough(homeless: Path) -> None:
    with pytest.raises(ConfigError, match=r"no home directory: set \$HOME or \$XDG_STATE_HOME, or choose a directory"):
        state_dir("a")
    assert cache_dir() == homeless / f"meshmoe-{os.getuid()}" / "cache"
    said = settle(homeless / "state")
    assert said is not None and said.startswith("this user has no home directory: compiled code")
    assert cache_dir() == homeless / "state" / "cache" / "meshmoe"
    assert settle(homeless / "state") is None, "by now all is as usual"


def test_a_cache_that_can_be_written_stays_where_it_is(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert settle(tmp_path / "state") is None
    assert cache_dir() == tmp_path / "meshmoe"
    assert not (tmp_path / "state").exists()


def test_what_is_not_kept_is_said(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("where a directory should be")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    said = settle(tmp_path / "file" / "state")
    assert said is not None and "are rebuilt after each boot" in said
