"""``meshmoe status``: show the mesh as this machine's node sees it."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.views.drawing", "meshmoe.cli.views.status_view"]

import sys
from pathlib import Path

import click
import msgspec

from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import FILE, socket_option
from meshmoe.cli.starting.upgrades import warn_about_node
from meshmoe.cli.views.drawing import save_graph
from meshmoe.cli.views.status_view import show_status, status_graph, watch_status
from meshmoe.core.errors import ConfigError
from meshmoe.status.schema import NodeStatus, without_join_token

_HELP = """Show the mesh's health, model, nodes and speed on one screen.

\b
  meshmoe status                    print the summary
  meshmoe status -v                 add what each machine adds, and all details
  meshmoe status --watch            keep it up to date until Ctrl-C
  meshmoe status --experts          show each expert's holders and use
  meshmoe status --graph mesh.svg   draw the mesh
  meshmoe status --json | jq .serving.tokens_per_s

No join token is shown; to add a machine, run `meshmoe token new`.
"""


@click.command(help=_HELP)
@click.option("-v", "--verbose", is_flag=True, help="Add details on machines, latency, placement and the network.")
@click.option("--watch", is_flag=True, help="Update the status every second. In a pipe, print one line per second.")
@click.option("--experts", is_flag=True, help="Show which node holds each expert and how much it is used.")
@click.option("--graph", type=FILE, metavar="FILE", help="Draw the mesh into a .svg, .png or .dot file.")
@click.option("--json", "as_json", is_flag=True, help="Print the full status as JSON.")
@socket_option
def status(verbose: bool, watch: bool, experts: bool, graph: Path | None, as_json: bool, socket_path: Path) -> None:
    """Run ``meshmoe status``."""
    if graph is not None and (watch or experts or as_json):
        raise ConfigError("--graph cannot be combined with --watch, --experts or --json")
    if experts and as_json:
        raise ConfigError("--json already lists the holders of every expert: leave out --experts")
    client = NodeClient(socket_path)
    if watch:
        watch_status(client, experts=experts, as_json=as_json, verbose=verbose)
        return
    body = client.get("/mesh/status")
    decoded = without_join_token(msgspec.json.decode(body, type=NodeStatus))
    warn_about_node(socket_path, decoded.software)
    if as_json:
        # Start from the node's own object, which may have fields that this version does not know.
        fields = msgspec.json.decode(body)
        fields["join_command"] = decoded.join_command
        on_screen = sys.stdout.isatty()
        click.echo(msgspec.json.format(msgspec.json.encode(fields), indent=2 if on_screen else -1).decode())
        return
    if graph is not None:
        save_graph(status_graph(decoded), graph, f"The mesh as {decoded.node} sees it")
        return
    show_status(decoded, experts=experts, verbose=verbose)
