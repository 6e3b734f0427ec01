"""``meshmoe key``: an API key for each person or program."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from urllib.parse import quote

import click
import msgspec

from meshmoe.cli.advice import addressed
from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import socket_option
from meshmoe.cli.views.status_summary import cell, table
from meshmoe.core.errors import ConfigError
from meshmoe.mesh.admission.status import KeyStatus


@click.group()
def key() -> None:
    """Create, list and revoke API keys.

    Give each person or program a key. It works on every node of the mesh, and may run models and read the status.
    `meshmoe status` shows what each key uses.

    \b
      meshmoe key new anna      print a new key, which cannot be shown again
      meshmoe key list
      meshmoe key revoke anna
    """


@key.command()
@click.argument("name")
@click.option("--admin", is_flag=True, help="Also let it download, delete and switch models, and stop nodes.")
@socket_option
def new(name: str, admin: bool, socket_path: Path) -> None:
    """Create a key for a person or a program."""
    with NodeClient(socket_path).post("/mesh/keys", {"name": _printable(name), "admin": admin}) as lines:
        created = msgspec.json.decode("".join(lines), type=KeyStatus)
    click.echo(created.key)
    if sys.stdout.isatty():
        click.echo(f"Give this API key to {name}. Nodes store only its hash, so it cannot be shown again.", err=True)


@key.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the list as JSON.")
@socket_option
def list_keys(as_json: bool, socket_path: Path) -> None:
    """List the keys, without their secrets."""
    answer = NodeClient(socket_path).get("/mesh/keys")
    records = msgspec.json.decode(answer, type=dict[str, list[KeyStatus]])["keys"]
    if as_json:
        click.echo(answer)
    elif not records:
        click.echo(addressed("this mesh has no keys: create one with `meshmoe key new NAME`"))
    else:
        rows = [{heading: cell(text) for heading, text in _row(record).items()} for record in records]
        for line in table(rows, sys.maxsize):
            click.echo(line.plain)


@key.command()
@click.argument("name")
@socket_option
def revoke(name: str, socket_path: Path) -> None:
    """Invalidate a key on all nodes, and end its running requests."""
    NodeClient(socket_path).get(f"/mesh/keys/{quote(_printable(name), safe='')}", "DELETE")
    click.echo(f"the key of {name} is revoked")


def _printable(name: str) -> str:
    """Return a name that can be sent. The node checks the rest."""
    if not name or not name.isprintable() or "/" in name:
        raise ConfigError(f"{name[:40]!r} is not a name for a key: use up to 32 letters, digits, and . _ @ -")
    return name


def _row(record: KeyStatus) -> dict[str, str]:
    access = "administrator" if record.admin else "user"
    day = time.strftime("%Y-%m-%d", time.localtime(record.created_s))
    return {"NAME": record.name, "ACCESS": "revoked" if record.revoked else access, "CREATED": f"{day} on {record.by}"}
