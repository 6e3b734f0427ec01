"""``meshmoe open``: opens the node's web page in a browser, as the machine's owner."""

from __future__ import annotations

import html
import os
import subprocess
import webbrowser
from contextlib import suppress
from pathlib import Path

import click
import msgspec

from meshmoe.cli.advice import addressed
from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import socket_option
from meshmoe.cli.starting.terminal import lacks_node
from meshmoe.cli.starting.upgrades import check_running_node
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import is_private, private_dir, write_whole
from meshmoe.core.system import system


class Link(msgspec.Struct):
    """The response of ``POST /mesh/page``."""

    url: str
    secret: str


@click.command("open")
@click.option("--print", "only_print", is_flag=True, help="Print the link instead of opening a browser.")
@click.option("--revoke", is_flag=True, help="Take the access from all browsers that have it. Their chats stay.")
@socket_option
def open_page(only_print: bool, socket_path: Path, revoke: bool) -> None:
    """Open the web page in your browser, to chat, download models and switch between them.

    The link has a secret that works once, within five minutes. That browser then keeps its access, also after a
    restart, so you can bookmark the page. In a terminal, this machine's node is started if it does not run.
    """
    if lacks_node(socket_path):
        from meshmoe.cli.starting.background import start_node

        start_node(socket_path, needs_model=False)
    else:
        check_running_node(socket_path)
    if revoke:
        NodeClient(socket_path).get("/mesh/page", "DELETE")
        click.echo(addressed("no browser has access now: `meshmoe open` gives it again"))
        return
    link = new_link(NodeClient(socket_path))
    address = f"{link.url}/#secret={link.secret}"
    if not only_print:
        is_opened = _open_in_browser(address)
        click.echo("If no browser shows the page, open this link:" if is_opened else "Open this link:", err=True)
    click.echo(address)


def new_link(client: NodeClient) -> Link:
    """Ask a node for its page's address and a secret. Raises `MeshmoeError`."""
    return msgspec.json.decode(client.post("/mesh/page"), type=Link)


def _open_in_browser(address: str) -> bool:
    """Open an address through a private file that redirects to it, because all users can read command lines."""
    if system.name == "Linux" and not any(map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"))):
        return False  # a text browser cannot run the page
    file = (_snap_dir() or private_dir()) / "open-page.html"
    content = f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(address)}"><title>meshmoe</title>'
    with suppress(OSError, MeshmoeError, webbrowser.Error):
        system.make_private_directory(file.parent)
        if is_private(file.parent):
            write_whole(file, content.encode(), 0o600)
            return webbrowser.open(file.as_uri())
    return False


def _snap_dir() -> Path | None:
    """Return a directory that the default browser can read if it is a snap, as on Ubuntu. A snap has its own /tmp."""
    if system.name != "Linux" or os.environ.get("BROWSER"):
        return None
    try:
        command = ["xdg-settings", "get", "default-web-browser"]
        entry = subprocess.run(command, capture_output=True, text=True, timeout=5, check=True).stdout
        snap, separator, _ = entry.partition("_")  # a snap's entry is SNAP_APP.desktop
        common = Path.home() / "snap" / snap / "common"
        return common / "meshmoe" if separator and common.is_dir() else None
    except (OSError, RuntimeError, subprocess.SubprocessError):
        return None
