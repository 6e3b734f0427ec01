"""``meshmoe demo``: a mesh on this machine adapts to its requests and loses a node, with a single node's tokens.

The nodes take turns for the timed requests, because they share this machine's cores. Speculative decoding is off, so
that only the placement changes the speeds.
"""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle, pairwise
from pathlib import Path
from typing import Any

import trio
from rich.console import Console
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from meshmoe.core.config import LinkShape
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import cache_dir
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.core.units import format_duration, format_rate
from meshmoe.lab.bench.prompts import OPENINGS
from meshmoe.lab.local_mesh import LocalMesh, LocalNode, Use, adapt, open_local_mesh
from meshmoe.model.store.partial import open_model
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.planning.topology import Topology, parse_topology
from meshmoe.state.paths import read_data_file

_ADAPT_S_MAX = 30.0
"""The longest that the demo keeps the nodes busy while the experts move."""

_FLAGS = ("--drafts", "off")

_KILL_AFTER_TOKENS = 8

_LAYERS_SHOWN_MAX = 10
"""Up to this many layers, the demo shows each node's experts per layer. Beyond that, it shows ranges of layers."""

_ALONE = "alone"
"""Name of the node that holds the whole model and generates the reference output."""

_PROMPTS = {domain: openings[0] for domain, openings in OPENINGS.items()}
"""The prompt for a node of each domain. The bundled model was trained on these kinds of text."""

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
        # A greedy response of a small model repeats itself, and would call fewer experts than real ones do.
        return {"model": "default", "max_tokens": max_tokens, "temperature": 0.8, "seed": 1, **what}

    def other_prompts(self) -> list[str]:
        """Return further prompts of its domain. The placement adapts to those, and not to the one that is timed."""
        openings = OPENINGS.get(self.domain, OPENINGS["prose"])
        return [*openings[1:]] if self.prompt in openings else [self.prompt]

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
            with console.status("starting the nodes, and a single node for comparison ..."):
                mesh.add(_ALONE, "--capacity", "100%", "--threads", "1", "--no-discovery").start(*_FLAGS, *_own(model))
                await mesh.start_nodes(topology, topology_name, _FLAGS, _own(model))
                await mesh.wait_settled(*topology.nodes)
                await mesh.wait_serving(_ALONE)
            first = mesh.nodes[next(iter(topology.nodes))]
            console.rule("1. Without requests, the nodes hold ranges of layers", align="left")
            await _show_holdings(console, first)
            before = streams()
            for stream in before:
                await _ask(console, mesh, stream, max_tokens)
                console.print(_panel(stream))
            console.rule("2. The experts move to where they are used", align="left")
            await _adapt(console, mesh, before)
            await _show_holdings(console, first)
            after = streams()
            for stream in after:
                await _ask(console, mesh, stream, max_tokens)
            expected = [await _tokens_alone(mesh, stream, max_tokens) for stream in before]
            identical = _compare(console, before, after, expected)
            # The node that waits for its peers most often notices a failure soonest.
            at = max(range(len(after)), key=lambda at: after[at].report["rounds_per_token"])
            identical &= await _survive(console, mesh, streams()[at], max_tokens, expected[at])
            console.print(f"all tokens are identical to a single node's: {_yes_or_no(identical)}")
            return identical


async def _adapt(console: Console, mesh: LocalMesh, streams: list[_DemoText]) -> None:
    uses = [Use(mesh.nodes[NodeId(stream.node)], cycle(stream.other_prompts())) for stream in streams]
    with console.status("every node answers other prompts of its domain ..."):
        adapted_s = await adapt(uses, _ADAPT_S_MAX)
    if adapted_s is None:
        console.print(f"the placement after {_ADAPT_S_MAX:.0f} s of requests, while it is still adapting:")
    else:
        console.print(f"the placement has settled after {adapted_s:.0f} s of requests:")


async def _survive(console: Console, mesh: LocalMesh, stream: _DemoText, max_tokens: int, expected: list[int]) -> bool:
    """Kill a node during a response, if the others can hold the model. Returns whether the tokens are as expected."""
    console.rule("3. A node fails in the middle of a response", align="left")
    victim = _victim(await mesh.nodes[NodeId(stream.node)].status(), stream.node)
    if victim is None:
        console.print("skipped, because this mesh needs all of its nodes to hold the model")
        return True
    killed_at: int | None = None
    arrivals_s = list[float]()

    def on_event() -> None:
        nonlocal killed_at
        arrivals_s.append(trio.current_time())
        if killed_at is None and len(stream.token_ids) >= min(_KILL_AFTER_TOKENS, len(expected) // 2):
            mesh.nodes[victim].send_signal(system.kill_signal)
            killed_at = len(stream.token_ids)

    await _ask(console, mesh, stream, max_tokens, on_event)
    console.print(_panel(stream))
    pause_s = max((later_s - earlier_s for earlier_s, later_s in pairwise(arrivals_s)), default=0.0)
    console.print(f"{victim} was killed after token {killed_at} of {len(stream.token_ids)}")
    console.print(f"calls repeated elsewhere: {stream.report['retries']}; longest pause: {format_duration(pause_s)}")
    return stream.token_ids == expected


def _victim(status: Mapping[str, Any], home: str) -> NodeId | None:
    """Return the peer that the home node needs most, among those without which the others can hold the model."""
    peers = status["peers"]
    names = [peer["node"] for peer in peers]
    experts = [holders for layer in status["coverage"]["holders_by_layer"] for holders in layer]
    lacking = [holders for holders in experts if names.index(home) not in holders]
    dispensable = [
        at
        for at, peer in enumerate(peers)
        if peer["node"] != home and sum(one["experts_held"] for one in peers if one is not peer) >= len(experts)
    ]
    if not dispensable:
        return None
    # Of several holders, a node calls the one with the shortest round trip.
    called = Counter(min(holders, key=lambda at: peers[at]["rtt_ms"] or 0.0) for holders in lacking if holders)
    return NodeId(names[max(dispensable, key=called.__getitem__)])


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
    for at, name in sorted(enumerate(names), key=lambda item: item[1]):
        counts = [sum(at in holders for holders in layer) for layer in layers]
        table.add_row(name, *([status["peers"][at]["layers"]] if narrow else map(str, counts)), str(sum(counts)))
    console.print(table)


async def _ask(
    console: Console, mesh: LocalMesh, stream: _DemoText, max_tokens: int, on_event: Callable[[], object] = bool
) -> None:
    """Stream a response, and show it while it grows."""
    with Live(console=console, get_renderable=partial(_panel, stream), refresh_per_second=12, transient=True):
        async for event in mesh.nodes[NodeId(stream.node)].stream(stream.asked(max_tokens)):
            stream.add(event)
            on_event()


async def _tokens_alone(mesh: LocalMesh, stream: _DemoText, max_tokens: int) -> list[int]:
    reference = await mesh.nodes[NodeId(_ALONE)].complete(stream.asked(max_tokens))
    token_ids: list[int] = reference["choices"][0]["meshmoe"]["token_ids"]
    return token_ids


def _panel(stream: _DemoText) -> Panel:
    prompt = f"{stream.prompt}\n" if stream.chats else stream.prompt
    text = Text(prompt, style="dim") + Text(stream.text, style="default")
    return Panel(text, title=f"{stream.node} ({stream.domain})", title_align="left")


def _compare(console: Console, before: list[_DemoText], after: list[_DemoText], expected: list[list[int]]) -> bool:
    """Show how the same requests went before and after, and return whether all tokens are the expected ones."""
    table = Table(title="the same requests before and after", title_justify="left", box=None, pad_edge=False)
    for heading in ("node", "round trips/token", "tokens/s", "speedup", "a single node's tokens"):
        table.add_column(heading, justify="left" if heading == "node" else "right", no_wrap=heading == "node")
    identical = True
    for one, two, token_ids in zip(before, after, expected, strict=True):
        is_same = one.token_ids == two.token_ids == token_ids
        identical &= is_same
        first_rate, second_rate = (stream.report["tokens_per_s"] for stream in (one, two))
        table.add_row(
            one.node,
            f"{one.report['rounds_per_token']:.2f} > {two.report['rounds_per_token']:.2f}",
            f"{first_rate:.0f} > {second_rate:.0f}",
            f"{second_rate / first_rate:.1f}×" if first_rate else "",
            _yes_or_no(is_same),
        )
    console.print(table)
    return identical


def _yes_or_no(is_same: bool) -> str:
    return "yes" if is_same else "[bold red]NO[/]"


def _link_words(shape: LinkShape) -> str:
    words = f"{format_duration(shape.rtt_s)} round trip, {format_rate(shape.rate_bytes_per_s)}"
    if shape.jitter_s:
        words += f", up to {format_duration(shape.jitter_s)} jitter"
    return words + (f", {shape.loss:.1%} loss" if shape.loss else "")
