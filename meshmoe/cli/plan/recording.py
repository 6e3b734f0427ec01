"""``meshmoe trace``: save the local node's recent routing as a trace file, for evaluating plans."""

from __future__ import annotations

import io
from pathlib import Path

import click
import numpy as np

from meshmoe.cli.client import NodeClient
from meshmoe.core.errors import ConfigError


def record_trace(out: Path, window: int, kind: str | None, add: bool, socket_path: Path) -> None:
    """Run ``meshmoe trace``. Its ``--help`` describes the arguments."""
    data = NodeClient(socket_path).get(f"/mesh/trace?window={window}")
    with np.load(io.BytesIO(data), allow_pickle=False) as archive:
        ((node, sets),) = archive.items()
    kept: dict[str, np.ndarray[tuple[int, ...], np.dtype[np.int16]]] = {}
    if add and out.exists():
        try:
            with np.load(out, allow_pickle=False) as archive:
                kept = {name: archive[name] for name in archive.files}
        except (OSError, ValueError) as error:
            raise ConfigError(f"--add: cannot read {out}: {error}") from None
    kept[kind or node] = sets
    np.savez_compressed(out, allow_pickle=False, **kept)
    windows, tokens, layers, top_k = sets.shape
    click.echo(f"{out}: {windows} windows of {tokens} tokens, {layers} layers, top-{top_k}, as {kind or node}")
