"""``meshmoe demo``: run a mesh on this machine, prompt every node, and compare each token with a single node's."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import Any

import trio
from rich.columns import Columns
from rich.console import Console
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from meshmoe.core.config import LinkShape
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import cache_dir
from meshmoe.core.ids import NodeId
from meshmoe.core.units import format_duration, format_rate
from meshmoe.lab.bench.prompts import OPENINGS
from meshmoe.lab.local_mesh import LocalMesh, LocalNode, Use, adapt, open_local_mesh
from meshmoe.model.store.partial import open_model
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.planning.topology import Topology, parse_topology
from meshmoe.state.paths import read_data_file

_ADAPT_S_MAX = 90.0
"""The longest that the demo waits for placement to settle and for the nodes to collect their data for drafting."""

_LAYERS_SHOWN_MAX = 10
"""Up to this many layers, the demo shows each node's experts per layer. Beyond that, it shows ranges of layers."""

_ALONE = "alone"
"""Name of the node that holds the whole model and generates the reference output."""

_PROMPTS = {domain: openings[0] for domain, openings in OPENINGS.items()}
"""The prompt for a node of each domain. These are the kinds of text that the bundled model was trained on."""

_QUESTIONS = {
    "prose": "What is a lighthouse for?",
    "python": "Write a Python function that returns the longest line of a file.",
    "c": "Write a C function that reverses a string in place.",
    "dictionary": "What does the word 'lantern' mean?",
    "arithmetic": "A train leaves at 9:40 and arrives at 11:15. How long does it take?",
}
"""The prompts for a chat model."""


@dataclass
class _DemoText:
    """One node's request and its streamed output. ``chats`` says whether the prompt is sent as a chat message."""

    node: str
    domain: str
    prompt: str
    chats: bool
    text: str = ""
    token_ids: list[int] = field(default_factory=list)
    report: dict[str, Any] = field(default_factory=dict)

    def asked(self, max_tokens: int) -> dict[str, Any]:
        """Build the request body."""
        what = {"messages": [{"role": "user", "content": self.prompt}]} if self.chats else {"prompt": self.prompt}
        return {"model": "default", "max_tokens": max_tokens, "temperature": 0, **what}

    def add(self, event: Mapping[str, Any]) -> None:
        """Append a streamed chunk."""
        self.report = event.get("meshmoe", self.report)
        for choice in event["choices"]:
            self.text += (choice["delta"].get("content") or "") if self.chats else choice["text"]
            self.token_ids += choice.get("meshmoe", {}).get("token_ids", ())


def run_demo(topology: str, model: Path | None, max_tokens: int, prompt: str | None) -> None:
    """Run ``meshmoe demo``. Raises `MeshmoeError` if the mesh's tokens differ from a single node's."""
    text, where = read_data_file("topology", topology, "--topology")
    parsed = parse_topology(text, where)
    if len({name for pair in parsed.links for name in pair}) < len(parsed.nodes) > 1:
        raise ConfigError(f"{where}: some node has no link: give [default_link] or more [[links]]")
    chats = model is not None and bool(load_tokenizer(open_model(model, cache_dir()).directory).chat_template)
    identical = trio.run(_demo, parsed, topology, model, max_tokens, partial(_streams, parsed, prompt, chats))
    if not identical:
        raise MeshmoeError("the mesh's tokens differ from a single node's: please report this with the output above")


async def _demo(
    topology: Topology,
    topology_name: str,
    model: Path | None,
    max_tokens: int,
    streams: Callable[[], list[_DemoText]],
) -> bool:
    console = Console(highlight=False)
    console.print(f"[bold]{topology.name}[/]: {topology.description}")
    for (a, b), shape in topology.links.items():
        console.print(f"  {a} - {b}: {_link_words(shape)}")
    with tempfile.TemporaryDirectory(prefix="meshmoe-", ignore_cleanup_errors=True) as directory:
        async with open_local_mesh(Path(directory)) as mesh:
            started = trio.current_time()
            with console.status("starting the nodes ..."):
                await mesh.start_nodes(topology, topology_name, first_flags=_own(model))
            console.print(f"{len(topology.nodes)} nodes serve after {trio.current_time() - started:.0f} s")
            with console.status("placing the weights, and starting a single node for comparison ..."):
                mesh.add(_ALONE, "--capacity", "100%", "--threads", "1").start(*_own(model))
                await mesh.wait_settled(*topology.nodes)
                await mesh.wait_serving(_ALONE)
            names = list(topology.nodes)
            first = mesh.nodes[names[0]]
            await _show_holdings(console, first)
            before = streams()
            after = streams()
            await _ask_all(console, mesh, before, max_tokens)
            for stream in before:
                console.print(_panel(stream))
            with console.status("generating on every node, so that placement and speculative decoding can adapt ..."):
                uses = [Use(mesh.nodes[NodeId(stream.node)], repeat(stream.prompt)) for stream in before]
                adapted_s = await adapt(uses, _ADAPT_S_MAX)
            if adapted_s is None:
                console.print(f"placement had not settled after {_ADAPT_S_MAX:.0f} s of use")
            else:
                console.print(f"placement settled after {adapted_s:.0f} s of use")
            await _show_holdings(console, first)
            await _ask_all(console, mesh, after, max_tokens)
            return await _compare(console, mesh, before, after, max_tokens)


def _streams(topology: Topology, prompt: str | None, chats: bool) -> list[_DemoText]:
    usual = _QUESTIONS if chats else _PROMPTS
    return [
        _DemoText(name, node.domain or "prose", prompt or usual.get(node.domain or "", usual["prose"]), chats)
        for name, node in topology.nodes.items()
    ]


def _own(model: Path | None) -> list[str]:
    return ["--model", str(model)] if model is not None else []


async def _show_holdings(console: Console, node: LocalNode) -> None:
    status = await node.status()
    names = [peer["node"] for peer in status["peers"]]
    layers = status["coverage"]["holders_by_layer"]
    table = Table(
        title=f"{'slices' if status['model']['dense'] else 'experts'} held, by layer",
        title_justify="left",
        box=None,
        pad_edge=False,
    )
    table.add_column("node", no_wrap=True)
    narrow = len(layers) > _LAYERS_SHOWN_MAX
    for heading in ["layers"] if narrow else map(str, range(len(layers))):
        table.add_column(heading, justify="right")
    table.add_column("all", justify="right", style="bold")
    table.add_column("benefit")
    for i, name in sorted(enumerate(names), key=lambda item: item[1]):
        counts = [sum(i in holders for holders in layer) for layer in layers]
        saves_ms = status["peers"][i]["saves_ms"]
        planned = status["peers"][i]["layers"]
        why = f"saves {saves_ms:.1f} ms/token" if saves_ms else ""
        if alone := sum(layer.count([i]) for layer in layers):
            why = f"only holder of {alone}"
        table.add_row(name, *([planned] if narrow else map(str, counts)), str(sum(counts)), why)
    console.print(table)


async def _ask_all(console: Console, mesh: LocalMesh, streams: list[_DemoText], max_tokens: int) -> None:
    async def ask(stream: _DemoText) -> None:
        async for event in mesh.nodes[NodeId(stream.node)].stream(stream.asked(max_tokens)):
            stream.add(event)

    def panels() -> Columns:
        return Columns([_panel(stream) for stream in streams], equal=True, expand=True)

    with Live(console=console, get_renderable=panels, refresh_per_second=12, transient=True):
        async with trio.open_nursery() as nursery:
            for stream in streams:
                nursery.start_soon(ask, stream)


def _panel(stream: _DemoText) -> Panel:
    prompt = f"{stream.prompt}\n" if stream.chats else stream.prompt
    text = Text(prompt, style="dim") + Text(stream.text, style="default")
    return Panel(text, title=f"{stream.node} ({stream.domain})", title_align="left")


async def _compare(
    console: Console, mesh: LocalMesh, before: list[_DemoText], after: list[_DemoText], max_tokens: int
) -> bool:
    table = Table(title="the same prompts before and after", title_justify="left", box=None, pad_edge=False)
    headings = ("node", "tokens", "tokens/pass", "rounds/token", "tokens/s", "one node alone", "identical")
    for heading in headings:
        table.add_column(heading, justify="left" if heading == "node" else "right", no_wrap=heading == "node")
    identical = True
    alone = mesh.nodes[NodeId(_ALONE)]
    for one, two in zip(before, after, strict=True):
        reference = await alone.complete(one.asked(max_tokens))
        expected = reference["choices"][0]["meshmoe"]["token_ids"]
        same = one.token_ids == expected and two.token_ids == expected
        identical &= same
        table.add_row(
            one.node,
            str(len(one.token_ids)),
            *(f"{one.report[key]:.2f} > {two.report[key]:.2f}" for key in ("tokens_per_pass", "rounds_per_token")),
            f"{one.report['tokens_per_s']:.1f} > {two.report['tokens_per_s']:.1f}",
            f"{reference['meshmoe']['tokens_per_s']:.1f}",
            "yes" if same else "[bold red]NO[/]",
        )
    console.print(table)
    console.print(f"identical to one node, before and after: {'yes' if identical else 'no'}")
    return identical


def _link_words(shape: LinkShape) -> str:
    words = f"{format_duration(shape.rtt_s)} round trip, {format_rate(shape.rate_bytes_per_s)}"
    if shape.jitter_s:
        words += f", up to {format_duration(shape.jitter_s)} jitter"
    return words + (f", {shape.loss:.1%} loss" if shape.loss else "")
