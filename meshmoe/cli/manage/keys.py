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
from meshmoe.cli.views.layout import cell, table
from meshmoe.core.errors import ConfigError
from meshmoe.core.ids import in_words
from meshmoe.core.units import plural
from meshmoe.mesh.admission.status import KeyStatus


class _Browser(msgspec.Struct):
    id: str
    chats: int
    used_s: float


class _Listed(msgspec.Struct):
    keys: list[KeyStatus]
    browsers: list[_Browser] = []


@click.group()
def key() -> None:
    """Create, list and revoke API keys.

    Give each person or program a key. It works on every node of the mesh, and may run models and read the status.
    """


@key.command()
@click.argument("name")
@click.option("--admin", is_flag=True, help="Also let it download, delete and switch models, and stop nodes.")
@socket_option
def new(name: str, admin: bool, socket_path: Path) -> None:
    """Print a key for a new person or program. It cannot be shown again."""
    answer = NodeClient(socket_path).post("/mesh/keys", {"name": _printable(name), "admin": admin})
    created = msgspec.json.decode(answer, type=KeyStatus)
    _show(created)
    if created.earlier_chats:
        what = f"this key does not get the {_chats(created.earlier_chats)} of the revoked key named {name}"
        choice = f"`meshmoe key inherit {name}` passes them on, and `meshmoe key erase {name}` deletes them"
        click.echo(addressed(f"{what}: {choice}"), err=True)


@key.command()
@click.argument("name")
@socket_option
def replace(name: str, socket_path: Path) -> None:
    """Give a person a new key, with the same chats and usage."""
    _show(msgspec.json.decode(NodeClient(socket_path).post(_path(name), method="PUT"), type=KeyStatus))


def _show(created: KeyStatus) -> None:
    click.echo(created.key)
    if sys.stdout.isatty():
        what = f"Give this API key to {created.name}. Nodes store only its hash, so it cannot be shown again."
        click.echo(what, err=True)


@key.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the list as JSON.")
@socket_option
def list_keys(as_json: bool, socket_path: Path) -> None:
    """List the keys, without their secrets."""
    answer = NodeClient(socket_path).get("/mesh/keys")
    if as_json:
        click.echo(answer)
        return
    listed = msgspec.json.decode(answer, type=_Listed)
    records = listed.keys
    for browser in listed.browsers:
        used = time.strftime("%Y-%m-%d %H:%M", time.localtime(browser.used_s))
        what = f"a browser without a key has {plural(browser.chats, 'chat')}, last used {used}"
        command = f"meshmoe key inherit anonymous --browser {browser.id}"
        click.echo(addressed(f"{what}: `{command}` moves them to `meshmoe open`"), err=True)
    if not records:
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
    chats = msgspec.json.decode(NodeClient(socket_path).get(_path(name), "DELETE"))["chats"]
    click.echo(f"the key of {name} is revoked")
    if chats:
        choice = f"`meshmoe key replace {name}` gives them a new key, and `meshmoe key erase {name}` deletes them"
        click.echo(addressed(f"{name} still has {_chats(chats)}: {choice}"))


@key.command()
@click.argument("name")
@click.option("--browser", default="", metavar="ID", help="For `anonymous`: one of the browsers in `meshmoe key list`.")
@socket_option
def inherit(name: str, browser: str, socket_path: Path) -> None:
    """Give a key the chats and usage of its name's revoked key. `anonymous` gives you a keyless browser's chats."""
    if browser and name != "anonymous":
        raise ConfigError("--browser is only for the name anonymous: omit it")
    _change_chats(socket_path, name, "POST", browser)
    if name == "anonymous":
        click.echo(addressed("`meshmoe open` now shows the chats of that browser"))
    else:
        click.echo(f"{name} now has the chats of the revoked key")


@key.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Erase without asking.")
@socket_option
def erase(name: str, yes: bool, socket_path: Path) -> None:
    """Delete a revoked key's chats and usage on all nodes. `anonymous` means this node's chats without a key."""
    is_guests = _printable(name) == "anonymous"
    what = "this node's chats that belong to no key" if is_guests else f"the chats of the revoked keys named {name}"
    if not yes:
        if not sys.stdin.isatty():
            raise ConfigError(f"this deletes {what} for good: confirm that with --yes")
        click.confirm(f"Delete {what} for good?", abort=True)
    _change_chats(socket_path, name, "DELETE")
    click.echo(f"deleted {what}" + ("" if is_guests else "; a node that is off deletes its part when it returns"))


def _change_chats(socket_path: Path, name: str, method: str, browser: str = "") -> None:
    query = f"?browser={quote(browser, safe='', errors='replace')}" if browser else ""
    answer = msgspec.json.decode(NodeClient(socket_path).post(f"{_path(name)}/chats{query}", method=method))
    if warning := answer.get("warning"):
        click.echo(f"warning: {warning}", err=True)


def _chats(counts: dict[str, int]) -> str:
    return in_words([f"{plural(count, 'chat')} on {node}" for node, count in sorted(counts.items())])


def _path(name: str) -> str:
    return f"/mesh/keys/{quote(_printable(name), safe='')}"


def _printable(name: str) -> str:
    """Return a name that can be sent. The node checks the rest."""
    if not name or not name.isprintable() or "/" in name:
        raise ConfigError(f"{name[:40]!r} is not a name for a key: use up to 32 letters, digits, and . _ @ -")
    return name


def _row(record: KeyStatus) -> dict[str, str]:
    access = "administrator" if record.admin else "user"
    day = time.strftime("%Y-%m-%d", time.localtime(record.created_s))
    if record.revoked:
        access = "erased" if record.erased else "revoked"
    chats = ", ".join(f"{count:,} on {node}" for node, count in sorted(record.chats.items()))
    return {"NAME": record.name, "ACCESS": access, "CREATED": f"{day} on {record.by}", "CHATS": chats}
