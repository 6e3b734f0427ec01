"""Asks once, before the first start in the background, whether to start at login and to open the API's port."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.settings.command", "meshmoe.cli.setup"]

import sys
from contextlib import suppress

import click

from meshmoe.api.http.listeners import listen_http
from meshmoe.cli.advice import addressed
from meshmoe.cli.settings.command import store
from meshmoe.cli.setup import enable_at_login, starts_at_login
from meshmoe.cli.starting.records import ANSWER_FILE
from meshmoe.cli.starting.terminal import can_ask
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.core.local_socket import LOOPBACK
from meshmoe.core.system import system
from meshmoe.state.settings import NodeSettings

_PORTS = range(11434, 11454)
"""Ollama's port, which programs expect, and those to try if that is taken."""

_ANSWER_S = 120.0
"""Nobody may be at the terminal, as in a container that was given one."""


def offer_autostart(settings: NodeSettings, variables: dict[str, str]) -> None:
    """Offer to start at login and to open the API's port, as far as the user has neither answered nor done that.

    What cannot be done is a warning. ``variables`` are those that the node needs at login too.
    """
    answer_file = settings.state_dir / ANSWER_FILE
    if not can_ask() or answer_file.exists():
        return
    asks_login = not starts_at_login()
    if asks_login:
        if (is_wanted := _ask("Start meshmoe at every login?", default=True)) is None:
            return
        if is_wanted:
            _start_at_login(variables)
        else:
            _say("You are not asked again. `meshmoe setup` does that later.")
    opened = ""
    address = _free_address() if settings.http is None else ""
    if address:
        question = f"Open the API at {address}? Every user and program of this machine could use it without a key."
        if (is_wanted := _ask(question, default=False)) is None:
            return
        if is_wanted:
            opened = address
            _open_api(address)
        else:
            _say(f"You are not asked again. `meshmoe settings set http {address}` does that later.")
    if asks_login or address:
        with suppress(OSError, MeshmoeError):  # the start reports a directory that cannot be written
            system.make_private_directory(settings.state_dir)
            write_whole(answer_file, opened.encode())


def _free_address() -> str:
    for port in _PORTS:
        with suppress(ConfigError):
            listen_http(LOOPBACK, port).close()
            return f"{LOOPBACK}:{port}"
    return ""


def _ask(question: str, *, default: bool) -> bool | None:
    """Ask a question. Returns None if nobody answers."""
    while True:
        click.echo(f"{question} [{'Y/n' if default else 'y/N'}]: ", err=True, nl=False)
        line = sys.stdin.readline() if system.wait_readable(0, _ANSWER_S) else ""
        if not line:
            click.echo("no answer", err=True)
            return None
        answer = line.strip().lower()
        if answer in ("", "y", "yes", "n", "no"):
            return answer.startswith("y") if answer else default


def _start_at_login(variables: dict[str, str]) -> None:
    try:
        enable_at_login(variables)
    except MeshmoeError as error:
        _say(f"warning: no node starts at login: {error}")
    else:
        _say("A node will start at every login; `meshmoe setup --remove` undoes that.")


def _open_api(address: str) -> None:
    try:
        store("http", address)
    except MeshmoeError as error:
        _say(f"warning: the API's port stays closed: {error}")
    else:
        _say(f"Programs get the base URL http://{address}/v1; `meshmoe settings unset http` undoes that.")


def _say(message: str) -> None:
    click.echo(addressed(message), err=True)
