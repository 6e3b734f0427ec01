"""``meshmoe restart``: apply new settings or an upgrade to this machine's node."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

import click
import msgspec
from rich.console import Console

from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import socket_option
from meshmoe.cli.progress import Step, showing, steps
from meshmoe.cli.starting.background import is_up
from meshmoe.cli.starting.crashes import LOG_FILE
from meshmoe.cli.starting.terminal import node_runs
from meshmoe.core.errors import MeshmoeError, NoNodeError
from meshmoe.core.process.starting import last_error, starting_activity
from meshmoe.status.schema import NodeStatus

_POLL_S = 0.1

_MEETING_S = 15.0
"""A node that has just started lacks experts only because it has not heard from all of its peers yet."""

_SILENT_S_MAX = 20.0
"""How long the new process may take to show that it is starting. After an upgrade, Python first compiles it."""


@click.command()
@socket_option
def restart(socket_path: Path) -> None:
    """Restart this machine's node, to apply new settings or an upgrade.

    The node first checks that it would start again. It serves until its running requests have ended, and Ctrl-C cancels
    the restart until then. New requests then wait for the next process, except on Windows. It keeps its flags and its
    environment, apart from a service's changes in ~/.config/meshmoe.env, and moves no weights.
    """
    client = NodeClient(socket_path)
    log_path = Path(os.fsdecode(client.get("/mesh/state"))) / LOG_FILE
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    asked_s = time.monotonic()
    with console.status("checking the next start") as spinner:
        _ask_to_restart(client, spinner.update, console)
    status = _wait_until_back(client, asked_s, console)
    if status is None:
        reason = last_error(log_path) or "see its terminal, or the log of its service"
        raise MeshmoeError(f"the node has stopped, and does not start again: {reason}")
    click.echo(f"{status.node} has restarted, and runs meshmoe {status.software}")
    if not status.serving.ready:
        click.echo(f"the mesh's model is not served yet: {status.serving.reason}", err=True)


def _ask_to_restart(client: NodeClient, show: Callable[[str], None], console: Console) -> None:
    for step in client.post_steps("/mesh/restart?cancel_on_disconnect=true"):
        if step.get("remaining"):
            show(f"{step['total'] - step['remaining']} of {step['total']} {step['text']}")
        elif step.get("is_warning"):
            console.print(f"warning: {step['text']}", style="yellow", markup=False)


def _wait_until_back(client: NodeClient, asked_s: float, console: Console) -> NodeStatus | None:
    """Return the new process's status once it has loaded its weights, or None if it has ended."""
    seen_s = time.monotonic()
    with showing(console) as show:
        show([Step("restarting this machine's node")])  # The first request waits for the next process.
        while time.monotonic() < seen_s + _SILENT_S_MAX:
            if node_runs(client.socket_path):
                seen_s = time.monotonic()
            try:
                answer = client.get("/mesh/status")
            except NoNodeError:
                show([Step(starting_activity(client.socket_path) or "restarting this machine's node")])
            else:
                # The old process may still answer, with the status of another version.
                if msgspec.json.decode(answer)["uptime_s"] < time.monotonic() - asked_s:
                    status = msgspec.json.decode(answer, type=NodeStatus)
                    if _is_back(client.socket_path, status):
                        return status
                    show(steps(status))
            time.sleep(_POLL_S)
    return None


def _is_back(socket_path: Path, status: NodeStatus) -> bool:
    """Return whether the mesh can do without the next node, or this one has done all that it can without others."""
    if not status.serving.ready:
        return status.uptime_s > _MEETING_S and is_up(socket_path, status)
    if status.custody is None:
        return True
    has_plan = status.placement is not None and status.placement.settled > 0
    return has_plan and not status.custody.intakes and status.peers[0].experts_held >= status.experts_wanted
