"""Routing traces: files of the experts that a real model chose, and the demand that they represent.

A trace is a numpy archive with one ``[windows, tokens, layers, top_k]`` array per domain, holding the experts that the
routers chose for each token of each window. Three traces ship with meshmoe: one of the bundled model, ``edge-12m``;
one of the larger model that it was pruned from, ``edge-28m``; and one of Granite 3.1 1B-A400M, recorded while it
continued passages from three domains. ``python -m tests.benchmarks.placement.record_traces`` records such a trace.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.errors import ConfigError
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.mesh.placement.cost.routing_sample import uniform_calls

type Windows = NDArray[np.integer]

_EVEN_WINDOWS = 8

_SHIPPED = Path(__file__).parent / "data"


@dataclass(frozen=True)
class Recorded:
    """The contents of a trace file.

    Attributes:
        name: The file's name.
        windows: The routing of each domain.
    """

    name: str
    windows: Mapping[str, Windows]

    @property
    def layers(self) -> int:
        """MoE layers of the recorded model."""
        return int(next(iter(self.windows.values())).shape[2])

    @property
    def experts_min(self) -> int:
        """A lower bound on the number of experts per layer."""
        return 1 + max(int(sets.max()) for sets in self.windows.values())

    @property
    def top_k(self) -> int:
        """Experts that a token called in a layer."""
        return int(next(iter(self.windows.values())).shape[3])

    def fits(self, model: ModelBytes) -> bool:
        """Return whether the trace could have been recorded with this model."""
        layers, experts = model.expert_bytes.shape
        return (self.layers, self.top_k) == (layers, model.top_k) and self.experts_min <= experts


def load_recorded(name: str) -> Recorded:
    """Read a file of recorded routing.

    Args:
        name: A path, or one of those that ship with meshmoe.

    Raises:
        ConfigError: The file does not exist or is not a trace.
    """
    shipped = _SHIPPED / f"{name}.npz"
    path = shipped if shipped.is_file() else Path(name)
    try:
        with np.load(path, allow_pickle=False) as archive:
            windows = {kind: archive[kind] for kind in archive.files}
    except FileNotFoundError:
        known = ", ".join(sorted(file.stem for file in _SHIPPED.glob("*.npz")))
        raise ConfigError(f"--trace: there is no file {name}: give a path, or one of {known}") from None
    except (OSError, ValueError, AttributeError) as error:
        raise ConfigError(f"--trace: cannot read {path}: {error}") from None
    shapes = {sets.shape[2:] for sets in windows.values() if sets.ndim == 4 and sets.size}
    if len(shapes) != 1 or any(sets.ndim != 4 or sets.dtype.kind not in "iu" for sets in windows.values()):
        raise ConfigError(f"--trace: {path} does not hold integer arrays [windows, tokens, layers, top_k]")
    return Recorded(path.stem, windows)


def even_use(model: ModelBytes) -> Recorded:
    """Return a synthetic trace in which all experts are used equally, for a model without a recorded one."""
    calls = np.stack([uniform_calls(model, seed) for seed in range(_EVEN_WINDOWS)])
    return Recorded("even use", {"any": calls})


def halves(windows: Windows) -> tuple[Windows, Windows]:
    """Split windows into a half for fitting and a half for scoring. Windows stay whole, so no text is in both."""
    middle = len(windows) // 2
    return windows[:middle], windows[middle:]
