"""Generates the load of a chaos run, and reports the outcome as tables and as an SVG timeline."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any
from xml.sax.saxutils import escape

import httpx2
import trio
from rich.console import Console
from rich.table import Table

from meshmoe.core.units import format_size
from meshmoe.lab.chaos.groups import GroupFindings
from meshmoe.lab.chaos.mixed import ASKING, Act, say_nothing
from meshmoe.lab.chaos.plan import KINDS, Fault
from meshmoe.lab.local_mesh import LocalNode, NodeFailedError

_COLOURS = {
    "kill": "#b22", "wipe": "#822", "stop": "#d80", "leave": "#07a", "partition": "#608", "loss": "#a6c",
    "delay": "#c9d", "disk-full": "#862", "noise": "#999", "stranger": "#777", "corrupt": "#444",
}  # fmt: skip
_OUTCOME_COLOURS = {
    "finished": "#393", "refused": "#cc3", "failed": "#e80", "cut": "#88a", "wrong": "#f0f", "hung": "#f00",
    "cancelled": "#9c9",
}  # fmt: skip


_DEADLINE_S = 100.0
"""A request gives up waiting for experts after 60 s (`CallTimeouts.total_s`); the rest is for computing."""

_OUTCOMES = ("finished", "refused", "failed", "cut", "wrong", "hung", "cancelled")
"""The outcomes of a request. ``finished``: all tokens arrived. ``refused``: an error before the first token.
``failed``: an error after it. ``cut``: its own node went down. ``wrong``: its response differs from a single node's.
``hung``: it had not ended after `_DEADLINE_S`. ``cancelled``: its client disconnected, as planned."""


@dataclass
class ChaosRequest:
    """One request as its client saw it; times are seconds since the run began."""

    node: str
    began_s: float
    ended_s: float = 0.0
    outcome: str = ""
    why: str = ""
    tokens: list[int] = field(default_factory=list)
    waits: str = ""
    """For a hung request, what its node was waiting for at the deadline."""


def _describe_waits(status: Mapping[str, Any]) -> str:
    """Describe in one line what a node is waiting for, given its status."""
    states = {peer["node"]: peer["state"] for peer in status["peers"]}
    waits = []
    for wait in status["waits"]:
        route = " then ".join(f"{peer} ({states.get(peer, 'unknown')})" for peer in wait["peers"])
        waits.append(f"{wait['what']}{f' from {route}' if route else ''} for {wait['waited_s']:.0f} s")
    serving = status["serving"]
    requests = f"{serving['active']} requests active, {serving['queued']} queued"
    return f"the node waits for {'; '.join(waits) or 'no other node'}; {requests}"


class ChaosLoad:
    """Keeps a fixed number of requests running on randomly chosen nodes, and records their outcomes.

    ``meshmoe chaos`` uses its subclass `meshmoe.lab.chaos.waves.WaveLoad`.
    """

    def __init__(
        self,
        nodes: Mapping[str, LocalNode],
        expected: Mapping[str, Sequence[int]],
        now_s: Callable[[], float],
        rng: Random,
        gone: Callable[[str, float], bool],
    ) -> None:
        """Create the load generator.

        Args:
            nodes: The nodes to send requests to.
            expected: For each prompt, the tokens that a single node generates.
            now_s: The run's clock.
            rng: Chooses the node and the prompt.
            gone: Returns whether a node was stopped or killed at any point since a given time.
        """
        self._nodes = nodes
        self._expected = expected
        self._now_s = now_s
        self._rng = rng
        self._gone = gone
        self._ending = False
        self.requests: list[ChaosRequest] = []

    @property
    def counts(self) -> Counter[str]:
        """Requests by outcome."""
        return Counter(r.outcome for r in self.requests)

    async def run(self, clients: int, mixed: bool = False) -> None:
        """Send requests until `finish`, then wait for the running ones, so that a hung request is always counted.

        Args:
            clients: The number of concurrent clients.
            mixed: Whether most requests come from `meshmoe.lab.chaos.mixed`, with one silent connection per client.
        """
        async with trio.open_nursery() as nursery:
            for _ in range(clients):
                nursery.start_soon(self._client, (None, *ASKING) if mixed else (None,))
                if mixed:
                    nursery.start_soon(self._client, (say_nothing,))

    def finish(self) -> None:
        """Begin no more requests."""
        self._ending = True

    async def _client(self, acts: Sequence[Act | None]) -> None:
        while not self._ending:
            name = self._rng.choice(list(self._nodes))
            if self._nodes[name].exit_code is not None:
                await trio.sleep(0.2)
                continue
            await self.ask(name, self._rng.choice(acts))
            await trio.sleep(self._rng.uniform(0, 0.5))

    async def ask(self, name: str, act: Act | None = None) -> ChaosRequest:
        """Send one request to a node: ``act``, or else a completion whose expected tokens are known."""
        request = ChaosRequest(name, self._now_s())
        prompt = self._rng.choice(list(self._expected)) if act is None else ""
        right = list(self._expected[prompt]) if act is None else []
        body = {"model": "default", "prompt": prompt, "max_tokens": len(right), "temperature": 0, "ignore_eos": True}

        async def work() -> str:
            await (act(self._nodes[name], self._rng) if act is not None else self._write(request, body))
            return "finished" if request.tokens == right else "wrong"

        outcome = await self._attempt(request, work)
        began_s = request.began_s
        if request.tokens != right[: len(request.tokens)]:
            outcome = "wrong"
        elif outcome == "hung" and self._gone(name, began_s):
            outcome = "cut"
            request.why = "its node was stopped"
        elif outcome == "cut" and not self._gone(name, began_s):
            outcome = "failed"
        request.outcome = outcome
        self.requests.append(request)
        return request

    async def _attempt(self, request: ChaosRequest, work: Callable[[], Awaitable[str]]) -> str:
        """Run a request until the deadline. Returns the outcome that ``work`` returns, or how it has failed."""
        outcome = "hung"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._give_up_at_deadline, request, nursery.cancel_scope)
            try:
                outcome = await work()
            except NodeFailedError as error:
                outcome = "failed" if request.tokens else "refused"
                request.why = str(error)
            except (httpx2.HTTPError, OSError) as error:
                outcome = "cut"
                request.why = f"{type(error).__name__}: {error}"
            nursery.cancel_scope.cancel()
        request.ended_s = self._now_s()
        if request.waits and outcome != "wrong":
            return "hung"  # even if it ended while its node was being asked
        return outcome

    async def _give_up_at_deadline(self, request: ChaosRequest, scope: trio.CancelScope) -> None:
        """Record where a hung request waits, then cancel it. The order matters: a cancelled request waits no more."""
        await trio.sleep(_DEADLINE_S)
        request.waits = "its node does not answer a status request"
        with suppress(httpx2.HTTPError, OSError):
            request.waits = _describe_waits(await self._nodes[request.node].status())
        scope.cancel()

    async def _write(self, request: ChaosRequest, body: Mapping[str, object]) -> None:
        async for chunk in self._nodes[request.node].stream(body):
            for choice in chunk["choices"]:
                request.tokens += choice["meshmoe"]["token_ids"]


@dataclass
class Findings:
    """The results of a chaos run.

    Attributes:
        seed, duration_s, nodes: The run's parameters.
        injected: The number of injected faults, by kind.
        left_out: The number of planned faults that were skipped.
        garbage_parcels: The number of garbage parcels sent.
        lost_experts: Experts that no node has; must be 0. None if the run failed before they could be counted.
        agreed_after_s: Time from the last fault until all nodes agreed on a stable placement; None if they never did.
        memory_growth: The largest ratio, over all nodes, of final resident memory to that after the first minute. None
            if no process ran for long enough.
        descriptor_growth: The largest increase in open descriptors since the first minute, over all nodes.
        problems: One message per violated guarantee; empty if the run passed.
        groups: What tensor parallelism has done. None if the run failed before that could be counted.
        reached: How often requests have taken each path that needs more than one node or a full KV cache.
        compared: The number of responses that were compared with a plain node's; None if none could be.
        lent_bytes: The KV cache that nodes still held for their peers after the faults, because a release was lost.
            None if the run failed before the blocks could be counted.
    """

    seed: int
    duration_s: float
    nodes: int
    injected: dict[str, int] = field(default_factory=dict)
    left_out: int = 0
    garbage_parcels: int = 0
    lost_experts: int | None = None
    agreed_after_s: float | None = None
    memory_growth: float | None = None
    descriptor_growth: int | None = None
    problems: list[str] = field(default_factory=list)
    groups: GroupFindings | None = None
    reached: dict[str, int] = field(default_factory=dict)
    compared: int | None = None
    lent_bytes: int | None = None


def show(console: Console, findings: Findings, load: ChaosLoad) -> None:
    """Print the report of a run."""
    counts = load.counts
    table = Table(title="requests", title_justify="left", box=None, pad_edge=False)
    table.add_column("outcome")
    table.add_column("number", justify="right")
    table.add_row("sent", str(len(load.requests)))
    for outcome in _OUTCOMES:
        table.add_row(outcome, str(counts[outcome]))
    if findings.compared is not None:
        table.add_row("compared", str(findings.compared))
    console.print(table)
    for outcome in ("refused", "failed", "wrong"):
        words = sorted({r.why for r in load.requests if r.outcome == outcome})
        for text in words[:5]:
            console.print(f"  {outcome}: {text}", markup=False, soft_wrap=True)
    for request in load.requests:
        if request.outcome == "hung":
            where = f"on {request.node} at {request.began_s:.0f} s, after {len(request.tokens)} tokens"
            console.print(f"  hung: {where}: {request.waits}", markup=False, soft_wrap=True)
    table = Table(title="faults", title_justify="left", box=None, pad_edge=False)
    for heading in ("kind", "times", "what"):
        table.add_column(heading)
    for kind, times in sorted(findings.injected.items()):
        table.add_row(kind, str(times), KINDS[kind].what)
    console.print(table)
    if findings.left_out:
        console.print(f"left out: {findings.left_out}, whose node was gone or whose time was over", soft_wrap=True)
    if findings.groups is not None:
        console.print(str(findings.groups), soft_wrap=True)
    if findings.reached:
        paths = ", ".join(f"{count:,} {what}" for what, count in findings.reached.items())
        console.print(f"reached: {paths}", soft_wrap=True)
    lent = "not counted" if findings.lent_bytes is None else format_size(findings.lent_bytes)
    console.print(f"KV cache held for peers after the faults: {lent}", soft_wrap=True)
    lost = "not counted" if findings.lost_experts is None else str(findings.lost_experts)
    agreed = "never" if findings.agreed_after_s is None else f"{findings.agreed_after_s:.0f} s after the last fault"
    console.print(f"experts lost: {lost}; all agree on who holds what: {agreed}", soft_wrap=True)
    grown = "memory and descriptors: not measured, no process lived for long enough"
    if findings.memory_growth is not None and findings.descriptor_growth is not None:
        grown = (
            f"memory: at most {findings.memory_growth:.2f} times that of the first minute; descriptors: at most "
            f"{findings.descriptor_growth:+d}"
        )
    console.print(f"{grown}; garbage parcels handed over: {findings.garbage_parcels}", soft_wrap=True)
    for problem in findings.problems:
        console.print(f"PROBLEM: {problem}", style="bold red", markup=False, soft_wrap=True)
    console.print("every promise was kept" if not findings.problems else "promises were broken")


def timeline(
    findings: Findings,
    nodes: Sequence[str],
    spans: Sequence[tuple[Fault, float, float]],
    requests: Sequence[ChaosRequest],
) -> str:
    """Draw the run as SVG: one row per node, with its faults above its requests, over a time axis in seconds."""
    left = 70
    width = 1100
    row = 46
    top = 40
    height = top + row * len(nodes) + 70
    total_s = max([findings.duration_s, *(end for _, _, end in spans), *(r.ended_s for r in requests)])

    def x(at_s: float) -> float:
        return left + width * at_s / total_s

    title = f"meshmoe chaos, seed {findings.seed}, {findings.nodes} nodes, {findings.duration_s:.0f} s"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {left + width + 20} {height}" font-size="11">',
        "<style>text { font-family: sans-serif }</style>",
        f'<rect width="{left + width + 20}" height="{height}" fill="white"/>',
        f'<text x="{left}" y="18" font-size="14">{escape(title)}</text>',
    ]
    step_s = 30 if total_s <= 400 else 60
    for second in range(0, int(total_s) + 1, step_s):
        parts.append(
            f'<line x1="{x(second):.1f}" y1="{top - 8}" x2="{x(second):.1f}" y2="{height - 60}" stroke="#eee"/>'
        )
        parts.append(f'<text x="{x(second):.1f}" y="{top - 10}" fill="#777" text-anchor="middle">{second}</text>')
    places = {name: top + row * i for i, name in enumerate(nodes)}
    for name, y in places.items():
        parts.append(f'<text x="8" y="{y + 20}">{escape(name)}</text>')
        parts.append(f'<line x1="{left}" y1="{y + row - 4}" x2="{left + width}" y2="{y + row - 4}" stroke="#ccc"/>')
    for fault, began_s, ended_s in spans:
        y = places[fault.node]
        bar = max(2.0, x(ended_s) - x(began_s))
        label = f"{fault.kind} {began_s:.0f}-{ended_s:.0f} s"
        parts.append(
            f'<rect x="{x(began_s):.1f}" y="{y}" width="{bar:.1f}" height="14" fill="{_COLOURS[fault.kind]}"><title>'
            f"{escape(label)}</title></rect>"
        )
    for request in requests:
        y = places[request.node]
        bar = max(1.0, x(request.ended_s) - x(request.began_s))
        parts.append(
            f'<rect x="{x(request.began_s):.1f}" y="{y + 18}" width="{bar:.1f}" height="16" opacity="0.5" '
            f'fill="{_OUTCOME_COLOURS[request.outcome]}"/>'
        )
    for line, colours in enumerate((_COLOURS, _OUTCOME_COLOURS)):
        for i, (name, colour) in enumerate(colours.items()):
            at_x = left + 95 * i
            at_y = height - 40 + 20 * line
            parts.append(f'<rect x="{at_x}" y="{at_y}" width="10" height="10" fill="{colour}"/>')
            parts.append(f'<text x="{at_x + 14}" y="{at_y + 9}">{escape(name)}</text>')
    return "\n".join([*parts, "</svg>\n"])
