"""``meshmoe model rm``: deletes a model from this machine."""

from __future__ import annotations

from pathlib import Path

import click

from meshmoe.cli.options import PATH
from meshmoe.core.units import format_size


@click.command("rm")
@click.argument("name")
@click.option("--state", type=PATH, metavar="DIR", help="Also look in the state directory that a node was given.")
def remove(name: str, state: Path | None) -> None:
    """Delete a model that meshmoe has fetched to this machine.

    NAME is a model's name on the hub, or a name or directory from `meshmoe model list`. The download, the weights that
    nodes received from peers and the packed copies are deleted. Your own files are never deleted, and neither is a
    model that is in use or that a mesh needs.

    \b
      meshmoe model rm HuggingFaceTB/SmolLM2-135M-Instruct
      meshmoe model rm Qwen3-30B-A3B-GGUF:Q4_K_M
    """
    from meshmoe.node.removal import remove_model

    for removed in remove_model(name, state):
        kept = "; other files in it were kept" if Path(removed.path).exists() else ""
        click.echo(f"deleted {format_size(removed.size_bytes)} ({removed.kind}) in {removed.path}{kept}")
