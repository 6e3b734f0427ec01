"""The routing that published models chose for real prompts and responses.

``data/responses/README.md`` says who recorded it.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.errors import ConfigError

RECORDED_EXPERTS = {"gemma-4-26b": 128, "qwen3-30b": 128, "gpt-oss-120b": 128, "granite-3.1-1b": 32}
"""The recorded models, and the experts in each of their layers."""

_DIRECTORY = Path(__file__).parent / "data" / "responses"

type Routing = NDArray[np.int32]
"""``[tokens, MoE layers, k]``, the experts that the routers chose, with -1 for none."""


class Exchange(NamedTuple):
    """The routing of one request."""

    prompt: Routing
    response: Routing


def load_exchanges(model: str) -> dict[str, Exchange]:
    """Return a model's recorded requests by their topics. Raises `ConfigError` unless it is in `RECORDED_EXPERTS`."""
    if model not in RECORDED_EXPERTS:
        raise ConfigError(f"there is no recorded routing of {model}: choose one of {', '.join(RECORDED_EXPERTS)}")
    with np.load(_DIRECTORY / f"{model}.npz", allow_pickle=False) as archive:
        arrays = {name: archive[name].astype(np.int32) for name in archive.files}
    topics = [name.removesuffix("/prompt") for name in arrays if name.endswith("/prompt")]
    return {topic: Exchange(arrays[f"{topic}/prompt"], arrays[f"{topic}/response"]) for topic in topics}
