"""Reading parts of a model on the hub, by byte ranges."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.hub.client import RangeReader
from tests.library.hub.hub_support import COMMIT, REPO, Hub, open_hub


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("hub")
    make_tiny_checkpoint("qwen3_moe", directory, max_shard_bytes=200_000, dtype=torch.bfloat16)
    (directory / "README.md").write_text("words")
    return directory


@pytest.fixture
def hub(repository: Path) -> Iterator[Hub]:
    with open_hub(repository) as made:
        yield made


def test_a_server_that_sends_other_bytes_than_asked_for_is_refused(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    """The size that the hub told at first is part of what is compared."""
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.url)
    from meshmoe.core.errors import CheckpointError
    from meshmoe.library.hub import client as client_module

    reader = RangeReader(REPO, COMMIT)
    name = sorted(hub.directory.glob("*.safetensors"))[0].name
    url = f"{hub.url}/{REPO}/resolve/{COMMIT}/{name}"
    monkeypatch.setattr(client_module, "PAUSE_S", 0.001)
    monkeypatch.setattr(reader, "_source", lambda _: client_module._Source(url, url, 7))
    with pytest.raises(CheckpointError, match="the server sent"):
        reader.read_into(name, 0, memoryview(bytearray(4)))
