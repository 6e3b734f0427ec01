"""``meshmoe bench chain --split tensors``: meshes that may form a group (tensor parallelism), against a single node.

The nodes are processes on this machine, with one thread each. Together they have memory for 1.5 copies of the experts.
Nothing tells them to form a group: they plan, move experts and decide as any mesh does.
"""

from __future__ import annotations

import math
import random
import shlex
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean, median
from typing import Any

import click
import msgspec
import psutil
import trio

from meshmoe.core.files import cache_dir
from meshmoe.lab.bench.openai_stream import ServerError, StreamedAnswer, ask, node_server
from meshmoe.lab.emulation.wires.wires import GIGABIT
from meshmoe.lab.local_mesh import LocalMesh, LocalNode, open_local_mesh
from meshmoe.model.checkpoint import Checkpoint

_LINKS = {"gbe": GIGABIT} | {name: f'preset = "{name}"' for name in ("lan", "edge", "wifi")}
"""The emulated links, as a topology file describes them."""

_APART = "none"
"""With this link the nodes form no mesh, and each decodes the whole request at the same time. The slowest one's speed,
times their number, is the most that a group could reach on this machine."""

_SETTLE_S = 180.0
CALM_S = 6.0
"""How long a mesh may take to settle, and how long nothing must have changed by then."""

_DISTURBED_SHARE = 0.1
TRIES = 5
"""A measurement is repeated, so often at most, if the other meshes have used this share of a core meanwhile. New nodes
time their experts now and then. That costs a single node nothing while a core is free, but it stalls a group."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The options of the benchmark. ``meshmoe bench chain --help`` describes them."""

    model: Path
    nodes: Sequence[int]
    links: Sequence[str]
    join: str
    max_tokens: int
    turns: int
    context: int = 0
    streams: int = 1
    prefill: bool = False
    against_pipeline: bool = False


class TensorFigure(msgspec.Struct, frozen=True):
    """The results for one mesh, as medians over the turns.

    Attributes:
        mesh: Its nodes, link and options.
        group: The group's layers and its members' shares of the work, or why there is no group.
        token_ms: The time per generated token, of all concurrent requests together.
        of_one: Its speed relative to the first mesh in the same turn.
        waited_share: The fraction of the time that the leader spent in exchanges.
        same: Whether all tokens matched those of the first mesh.
        other_ms: The CPU time per token of the client and of the nodes' threads that do not compute. It stalls a group
            whose members have no spare core.
    """

    mesh: str
    group: str
    token_ms: float
    of_one: float
    waited_share: float
    same: bool
    other_ms: float


@dataclass(slots=True)
class _Entrant:
    """A mesh, and its measurements in each turn."""

    name: str
    mesh: LocalMesh
    token_s: list[float] = field(default_factory=list)
    ids: list[list[int]] = field(default_factory=list)
    other_s: list[float] = field(default_factory=list)
    busy_s: float = 0.0
    apart: bool = False

    @property
    def home(self) -> LocalNode:
        return next(iter(self.mesh.nodes.values()))

    def _threads_s(self) -> list[Counter[int]]:
        """Return the CPU time of each thread of this process and of the nodes. macOS shows them only to root."""
        processes = map(psutil.Process, (None, *(node.pid for node in self.mesh.nodes.values())))
        found = (process.as_dict(["threads"])["threads"] or () for process in processes)
        return [Counter({one.id: one.user_time + one.system_time for one in threads}) for threads in found]

    async def run(self, prompts: Sequence[list[int]], max_tokens: int, *, prefill: bool = False) -> None:
        asked = [(node, one) for node in (self.mesh.nodes.values() if self.apart else [self.home]) for one in prompts]
        before = self._threads_s()
        answers = [StreamedAnswer(0.0) for _ in asked]
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for (node, prompt), answer in zip(asked, answers, strict=True):
                nursery.start_soon(ask, node_server(self.name, node.socket_path), prompt, max_tokens, answer)
        if error := next((answer.error for answer in answers if answer.error), ""):
            raise ServerError(f"{self.name}: {error}; log: {self.home.last_words()}")
        took_s = trio.current_time() - began_s
        self.busy_s += took_s
        tokens = sum(len(answer.ids) for answer in answers)
        client, *nodes = (sorted((now - then).values()) for now, then in zip(self._threads_s(), before, strict=True))
        self.other_s.append((sum(client) + sum(sum(threads_s[:-1]) for threads_s in nodes)) / tokens)
        whole_s = took_s / tokens
        decode_s = max(answer.report["decode_s"] / answer.report["decode_tokens"] for answer in answers) / len(answers)
        self.token_s.append(whole_s if prefill or len(prompts) > 1 else decode_s)
        self.ids += [answer.ids for answer in answers[: len(prompts)]]


def run_tensors(trial: Trial, *, as_json: bool) -> None:
    """Run the benchmark and print its results."""
    checkpoint = Checkpoint.open(trial.model, cache_dir=cache_dir())
    checkpoint.manifest(cache_dir=cache_dir())  # cached here so that each mesh's first node need not compute it
    with tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True) as directory:
        figures = trio.run(_measure, trial, Path(directory))
        load = psutil.getloadavg()
    if as_json:
        sys.stdout.write(msgspec.json.encode({"load": load, "figures": figures}).decode() + "\n")
    else:
        click.echo(f"{_tensor_table(figures)}\n\nload of this machine: {', '.join(f'{one:.1f}' for one in load)}")


async def _measure(trial: Trial, directory: Path) -> list[TensorFigure]:
    began_s = trio.current_time()
    rng = random.Random(1)

    def tell(words: str) -> None:
        click.echo(f"{trio.current_time() - began_s:5.1f} s  {words}", err=True)

    def prompt(length: int) -> list[int]:
        return rng.choices(range(3, 250), k=length)

    modes = ("off", "auto") if trial.against_pipeline else ("auto",)
    wanted = [(count, link, mode) for count in trial.nodes for link in trial.links for mode in modes]
    async with AsyncExitStack() as stack:
        entrants = []
        baseline = [] if trial.against_pipeline else [(1, "", "auto")]
        for at, (count, link, mode) in enumerate(baseline + wanted):
            (directory / str(at)).mkdir()
            mesh = await stack.enter_async_context(open_local_mesh(directory / str(at)))
            suffix = ", groups off" if mode == "off" else ""
            name = f"{count} nodes on {link}{suffix}" if link else "one node"
            name = f"{count} separate nodes (the limit)" if link == _APART else name
            entrants.append(_Entrant(name, mesh, apart=link == _APART))
            # One at a time, because nodes measure their speed and their links while they start.
            await _start(mesh, trial, count, link, mode)
            await _Entrant(name, mesh, apart=link == _APART).run([prompt(4)], 24)
            tell(f"{name} serves")
        for entrant in entrants:
            await _settle(entrant.mesh)
            tell(f"{entrant.name}: {_group(await entrant.home.status())}")
        context = [] if trial.prefill else prompt(trial.context)
        for entrant in entrants:  # fills the prefix cache, and maps the weights that have moved
            await _Entrant(entrant.name, entrant.mesh, apart=entrant.apart).run([[*context, 3, 4]], 16)
        before = [await entrant.home.status() for entrant in entrants]
        for turn in range(trial.turns):
            prompts = [context + prompt(max(2, trial.context * trial.prefill)) for _ in range(trial.streams)]
            for entrant in entrants[:: -1 if turn % 2 else 1]:
                await _run_undisturbed(entrant, entrants, prompts, trial)
            tell(f"tokens/s: {', '.join(f'{1 / entrant.token_s[-1]:.2f}' for entrant in entrants)}")
        after = [await entrant.home.status() for entrant in entrants]
    return [_figure(*one, entrants[0]) for one in zip(entrants, before, after, strict=True)]


async def _run_undisturbed(entrant: _Entrant, entrants: list[_Entrant], prompts: list[list[int]], trial: Trial) -> None:
    others = [psutil.Process(node.pid) for one in entrants if one is not entrant for node in one.mesh.nodes.values()]

    def others_s() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in others)

    for tries_left in reversed(range(1 if trial.prefill else TRIES)):  # A repeated prompt would be cached.
        began_s = trio.current_time()
        before_s = others_s()
        await entrant.run(prompts, trial.max_tokens, prefill=trial.prefill)
        if not tries_left or others_s() - before_s < _DISTURBED_SHARE * (trio.current_time() - began_s):
            return
        del entrant.token_s[-1], entrant.other_s[-1], entrant.ids[-len(prompts) :]


async def _start(mesh: LocalMesh, trial: Trial, count: int, link: str, mode: str) -> None:
    names = [f"node-{at + 1}" for at in range(count)]
    flags = ["--model", str(trial.model), "--device", "cpu", "--threads", "1", "--drafts", "off", "--groups", mode]
    percent = 100 if link == _APART else min(100, math.ceil(150 / count))
    flags += ["--kv-cache-disk", "off", "--no-discovery", "--capacity", f"{percent}%"]
    if link in _LINKS:
        topology = f"[default_link]\n{_LINKS[link]}\n" + "".join(f"[nodes.{name}]\n" for name in names)
        await trio.Path(mesh.directory / "links.toml").write_text(topology, encoding="utf-8")
        flags += ["--links", str(mesh.directory / "links.toml")]
    for at, name in enumerate(names):
        peer = ["--peer", await mesh.join_token(names[0])] if mesh.nodes and link != _APART else []
        node = mesh.add(name, *flags, *shlex.split(trial.join))
        node.start(*peer)
        node.pin(at, count)
    for together in [[name] for name in names] if link == _APART else [names]:
        await mesh.wait_serving(*together)


async def _settle(mesh: LocalMesh) -> None:
    """Wait until no node has a better plan, no expert moves, and the groups stay as they are."""
    seen = None
    changed_s = trio.current_time()
    with trio.move_on_after(_SETTLE_S if len(mesh.nodes) > 1 else 0):
        while trio.current_time() < changed_s + CALM_S:
            statuses = [await node.status() for node in mesh.nodes.values()]
            now = [(one["placement"]["plan_version"], _groups(one)) for one in statuses]
            is_calm = all(one["placement"]["quiet"] and one["placement"]["settled"] for one in statuses)
            if now != seen or not is_calm:
                seen = now
                changed_s = trio.current_time()
            await trio.sleep(1)


def _groups(status: dict[str, Any]) -> list[tuple[list[str], str]]:
    return [(group["members"], group["layers"]) for group in status["groups"]["groups"]]


def _group(status: dict[str, Any]) -> str:
    """Describe a mesh's groups as its first node sees them."""
    found = [
        f"layers {group['layers']} on {'/'.join(f'{share:.0%}' for share in group['shares']) or group['members']}"
        for group in status["groups"]["groups"]
    ]
    return "; ".join(found) or status["groups"]["disabled"] or next(iter(status["groups"]["reasons"].values()), "-")


def _figure(entrant: _Entrant, before: dict[str, Any], after: dict[str, Any], first: _Entrant) -> TensorFigure:
    return TensorFigure(
        mesh=entrant.name,
        group=_group(after),
        token_ms=1e3 * median(entrant.token_s),
        of_one=median(theirs / ours for ours, theirs in zip(entrant.token_s, first.token_s, strict=True)),
        waited_share=(after["groups"]["waited_s"] - before["groups"]["waited_s"]) / entrant.busy_s,
        same=entrant.ids == first.ids,
        other_ms=1e3 * mean(entrant.other_s),
    )


def _tensor_table(figures: Sequence[TensorFigure]) -> str:
    """Format the results as a Markdown table."""
    lines = ["| mesh | tok/s | ratio | in exchanges | other CPU ms/token | tokens | group |", "|---" * 7 + "|"]
    lines += [
        f"| {one.mesh} | {1e3 / one.token_ms:.2f} | {one.of_one:.2f} | {one.waited_share:.0%} "
        f"| {one.other_ms:.1f} | {'the same' if one.same else 'DIFFERENT'} | {one.group} |"
        for one in figures
    ]
    return "\n".join(lines)
