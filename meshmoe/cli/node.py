"""``meshmoe leave``, ``token``, ``forget`` and ``expel``: administrative requests to this machine's node."""

from __future__ import annotations

__lazy_modules__ = ["rich.console", "rich.progress", "rich.table"]

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import click
import msgspec
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn
from rich.table import Table

from meshmoe.cli.advice import addressed
from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import option, socket_option
from meshmoe.core.errors import ConfigError, MeshmoeError, NoNodeError, RequestError
from meshmoe.mesh.admission.status import TokenStatus
from meshmoe.status.schema import LeaveProgress

_UNITS_S = {"m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}

_STOPPING_S_MAX = 30.0


@click.command()
@socket_option
@click.option("--force", is_flag=True, help="Do not ask if the mesh needs this node. Only a terminal is ever asked.")
def leave(socket_path: Path, force: bool) -> None:
    """Hand the weights that only this node holds over to other nodes, then stop it."""
    if not force:
        _confirm_loss(socket_path, None, "Leave anyway?")
    chats = msgspec.json.decode(NodeClient(socket_path).get("/mesh/status")).get("chats", 0)
    console = Console()
    columns = (BarColumn(), TextColumn("{task.description}", markup=False))
    with Progress(*columns, console=console, disable=not console.is_terminal, transient=True) as bar:
        task = bar.add_task("leaving", total=None)
        shown = ""
        for step in NodeClient(socket_path).post_steps("/mesh/leave"):
            if "done" in step:
                break
            progress = msgspec.convert(step, LeaveProgress)
            done = progress.total - progress.remaining
            bar.update(task, description=str(progress), total=progress.total, completed=done)
            if (progress.is_warning or not console.is_terminal) and str(progress) != shown:
                shown = str(progress)
                console.print(shown, markup=False, highlight=False, soft_wrap=True)
        else:
            raise NoNodeError("the node went away before it had handed everything over")
    _wait_until_stopped(socket_path)
    click.echo("this node has left the mesh")
    if chats:
        what = f"the web page's chats ({chats:,}) are only on this machine"
        click.echo(addressed(f"{what}: before you retire it, save them with `meshmoe backup FILE`"))


def _wait_until_stopped(socket_path: Path) -> None:
    """Wait for a node that has left to give up its socket, so that the user's next command can start another."""
    deadline_s = time.monotonic() + _STOPPING_S_MAX
    with suppress(MeshmoeError):  # it has stopped
        while time.monotonic() < deadline_s:
            if msgspec.json.decode(NodeClient(socket_path).get("/mesh/status"))["phase"] != "leaving":
                return
            time.sleep(0.05)


@click.group()
def token() -> None:
    """Create, list and revoke join tokens.

    A join token is a secret that lets a machine join the mesh with `meshmoe join --peer TOKEN`.

    \b
      meshmoe token new --for 2h --label "Ann's laptop"
      meshmoe token revoke 1f3a
    """


@token.command()
@socket_option
@option(
    "--for",
    "lifetime",
    default="1d",
    metavar="TIME",
    help="How long the token is valid, such as 30m, 2h or 7d. With `ever`, it does not expire.",
)
@click.option("--label", default="", metavar="TEXT", help="A description to show in `meshmoe token list`.")
def new(socket_path: Path, lifetime: str, label: str) -> None:
    """Create a token that lets another machine join."""
    body = {"lifetime_s": _lifetime_s(lifetime), "label": label}
    made = msgspec.convert(_post(socket_path, "/mesh/tokens", body), TokenStatus)
    click.echo(made.word)
    if sys.stdout.isatty():
        click.echo(f"On the other machine, run: meshmoe join --peer {made.word}", err=True)
        click.echo(f"Anyone with this token can join {_until(made.expires_s)}. Treat it like a password.", err=True)


@token.command("list")
@socket_option
@click.option("--json", "as_json", is_flag=True, help="Print the list as JSON.")
def list_tokens(socket_path: Path, as_json: bool) -> None:
    """List the tokens that were issued, without their secrets."""
    answer = msgspec.json.decode(NodeClient(socket_path).get("/mesh/tokens"))
    if as_json:
        click.echo(msgspec.json.encode(answer))
        return
    table = Table(box=None, pad_edge=False)
    for heading in ("token", "label", "created on", "valid"):
        table.add_column(heading, overflow="fold")
    for one in msgspec.convert(answer["tokens"], list[TokenStatus]):
        table.add_row(one.id, one.label, one.by, "no: revoked" if one.revoked else _until(one.expires_s))
    Console(highlight=False).print(table)


@token.command()
@socket_option
@click.argument("token_id", metavar="TOKEN")
def revoke(socket_path: Path, token_id: str) -> None:
    """Invalidate a token. TOKEN is its id from `meshmoe token list`, or the start of it."""
    NodeClient(socket_path).get(f"/mesh/tokens/{quote(token_id, safe='')}", "DELETE")
    click.echo(addressed("revoked; nodes that joined with it are still members: `meshmoe expel NODE` removes one"))


@token.command()
@socket_option
def rotate(socket_path: Path) -> None:
    """Invalidate all tokens by changing the mesh's secret. Members are not affected."""
    _post(socket_path, "/mesh/rotate", None)
    click.echo("the mesh has a new secret; all earlier tokens are invalid")


@click.command()
@socket_option
@click.argument("node", metavar="NODE")
def expel(socket_path: Path, node: str) -> None:
    """Remove NODE from the mesh permanently, and give the other nodes a new secret."""
    _warn(_post(socket_path, "/mesh/expel", {"node": node}))
    click.echo(f"{node} was expelled; all earlier tokens are invalid")


@click.command()
@socket_option
@click.argument("node", metavar="NODE")
@click.option("--force", is_flag=True, help="Forget it even if it has weights that no running node has.")
def forget(socket_path: Path, node: str, force: bool) -> None:
    """Remove NODE, which is off, from the status of all nodes. They forget it by themselves after a month.

    NODE keeps its key, and is a member again if it is started. To lock it out, use `meshmoe expel`.
    """
    try:
        _warn(_post(socket_path, "/mesh/forget", {"node": node, **({"force": True} if force else {})}))
    except RequestError as error:
        if error.code != "member_needed" or not _confirm_loss(socket_path, node, "Forget it anyway?"):
            raise
        _post(socket_path, "/mesh/forget", {"node": node, "force": True})
    click.echo(f"{node} is forgotten; it rejoins if it is started again")


def _confirm_loss(socket_path: Path, node: str | None, question: str) -> bool:
    """On a terminal, ask before the mesh loses a member that it needs, by default this machine's node.

    Returns:
        Whether the user was asked, and has agreed. A refusal aborts the command.
    """
    if not _is_terminal():
        return False
    from meshmoe.library.dependents import Member, what_depends_on

    status = NodeClient(socket_path).status()
    loss = what_depends_on(Member(status, node or status.node))
    return bool(loss) and click.confirm(f"warning: {loss}. {question}", abort=True)


def _is_terminal() -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty()


def _warn(answer: dict[str, Any]) -> None:
    if "warning" in answer:
        click.echo(f"warning: {answer['warning']}", err=True)


def _post(socket_path: Path, path: str, body: Any) -> Any:
    return msgspec.json.decode(NodeClient(socket_path).post(path, body))


def _lifetime_s(text: str) -> int:
    if text in ("ever", "forever"):
        return 0
    number = text[:-1]
    unit = text[-1:]
    if not (number.isascii() and number.isdecimal() and unit in _UNITS_S and int(number) > 0):
        raise ConfigError(f"--for: {text!r} is not a duration: write it like 30m, 2h, 7d, or ever")
    return int(number) * _UNITS_S[unit]


def _until(expires_s: int) -> str:
    if not expires_s:
        return "forever"
    left_s = expires_s - time.time()
    if left_s <= 0:
        return "no: expired"
    hours = left_s / 3600
    return f"for {hours:.0f} hours" if hours >= 2 else f"for {max(1, round(left_s / 60))} minutes"
