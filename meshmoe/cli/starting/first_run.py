"""Asks once, before the first start in the background, whether the node should always be there for programs."""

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
    offers = [] if starts_at_login() else ["start meshmoe at every login"]
    address = _free_address() if settings.http is None else ""
    if address:
        offers.append(f"open its API to all users and programs of this machine at {address}")
    if not offers:
        return
    question = ", and ".join(offers)
    is_wanted = _ask(f"{question[0].upper()}{question[1:]}?")
    if is_wanted is None:
        return
    with suppress(OSError, MeshmoeError):  # the start reports a directory that cannot be written
        system.make_private_directory(settings.state_dir)
        write_whole(answer_file, address.encode() if is_wanted else b"")
    if not is_wanted:
        later = f"`meshmoe setup` and `meshmoe settings set http {address or f'{LOOPBACK}:{_PORTS[0]}'}`"
        _say(f"You are not asked again. {later} do that later.")
        return
    if not starts_at_login():
        _start_at_login(variables)
    if address:
        _open_api(address)


def _free_address() -> str:
    for port in _PORTS:
        with suppress(ConfigError):
            listen_http(LOOPBACK, port).close()
            return f"{LOOPBACK}:{port}"
    return ""


def _ask(question: str) -> bool | None:
    """Ask a question whose default is yes. Returns None if nobody answers."""
    while True:
        click.echo(f"{question} [Y/n]: ", err=True, nl=False)
        line = sys.stdin.readline() if system.wait_readable(0, _ANSWER_S) else ""
        if not line:
            click.echo("no answer", err=True)
            return None
        answer = line.strip().lower()
        if answer in ("", "y", "yes", "n", "no"):
            return not answer.startswith("n")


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
