"""Tells the user about a node that has been running since before an upgrade."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import click
import msgspec

from meshmoe import __version__
from meshmoe.cli.advice import addressed
from meshmoe.cli.client import NodeClient
from meshmoe.core.errors import MeshmoeError

RESTART_ADVICE = "restart it with `meshmoe leave`, then `meshmoe start`"

TOO_OLD = f"the running node is of an older version: {RESTART_ADVICE}"


class _Software(msgspec.Struct):
    """The part of a status that every version has."""

    software: str


def warn_if_outdated(socket_path: Path) -> None:
    """Warn if a node runs at a socket, and its version is not this command's. Never fails."""
    with suppress(MeshmoeError, msgspec.MsgspecError):
        status = msgspec.json.decode(NodeClient(socket_path).get("/mesh/status"), type=_Software)
        warn_of_version(status.software)


def warn_of_version(software: str) -> None:
    """Warn if the version of this machine's node is not this command's."""
    if software != __version__:
        versions = f"this machine's node still runs version {software}, and this command is {__version__}"
        click.echo(f"warning: {versions}: {addressed(RESTART_ADVICE)}", err=True)
