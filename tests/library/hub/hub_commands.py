"""A local hub, and commands that run against it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshmoe.cli.manage.pull import pull
from tests.library.hub.hub_in_process import in_this_process
from tests.library.hub.hub_support import Hub, open_hub


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    (tmp_path / "repository").mkdir()
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("meshmoe.cli.manage.pull.lock_directory", lambda *_: None)  # It would last as long as pytest.
    with open_hub(tmp_path / "repository") as made:
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", made.url)
        in_this_process(made, monkeypatch)
        yield made


def run(*arguments: object) -> None:
    CliRunner().invoke(pull, list(map(str, arguments)), catch_exceptions=False)
