"""Switches the model of a chaos run again and again, whatever faults are in effect."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from random import Random

import httpx2
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.lab.local_mesh import LocalNode

_PAUSE_S = (10.0, 25.0)


def write_twin(model_dir: Path, directory: Path) -> Path:
    """Write a model with another digest but the same answers, so that one plain node can check both.

    Raises:
        ConfigError: The model is not a directory with a ``config.json``.
    """
    if not (model_dir / "config.json").is_file():
        raise ConfigError(f"--switch needs a model directory with a config.json, which {model_dir} is not")
    shutil.copytree(model_dir, directory)
    with (directory / "config.json").open("a", encoding="utf-8") as config:
        config.write("\n")
    return directory


class Switches:
    """Asks random nodes to switch the mesh between two models.

    Attributes:
        count: The switches whose success the asked node has reported. A fault may make one fail.
    """

    def __init__(self, nodes: Mapping[str, LocalNode], models: tuple[Path, Path], rng: Random) -> None:
        """The mesh starts with the first of the ``models``."""
        self._nodes = nodes
        self._models = models
        self._rng = rng
        self.count = 0

    async def run(self) -> None:
        """Work until cancelled."""
        for model in cycle(reversed(self._models)):
            await trio.sleep(self._rng.uniform(*_PAUSE_S))
            node = self._nodes[self._rng.choice(list(self._nodes))]
            with suppress(httpx2.HTTPError, OSError):
                async with node.client() as client:
                    answer = await client.post("/mesh/model", json={"path": str(model.absolute())})
                outcome = json.loads(answer.text.splitlines()[-1])
                self.count += bool(outcome.get("switched"))
