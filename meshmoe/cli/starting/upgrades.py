"""Tells the user about a node that has been running since before an upgrade, or was restarted after a crash."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import click
import msgspec

from meshmoe import __version__
from meshmoe.cli.advice import addressed
from meshmoe.cli.client import NodeClient
from meshmoe.cli.starting.crashes import warn_of_crash
from meshmoe.core.errors import MeshmoeError

RESTART_ADVICE = "restart it with `meshmoe restart`"


class _Software(msgspec.Struct):
    """The part of a status that every version has."""

    software: str


def check_running_node(socket_path: Path) -> None:
    """Do what `warn_about_node` does if a node runs at a socket. Never fails."""
    with suppress(MeshmoeError, msgspec.MsgspecError):
        status = msgspec.json.decode(NodeClient(socket_path).get("/mesh/status"), type=_Software)
        warn_about_node(socket_path, status.software)


def warn_about_node(socket_path: Path, software: str) -> None:
    """Warn if this machine's node follows one that has crashed, or if its version is not this command's."""
    warn_of_crash(socket_path)
    if software != __version__:
        versions = f"this machine's node still runs version {software}, and this command is {__version__}"
        click.echo(f"warning: {versions}: {addressed(RESTART_ADVICE)}", err=True)
