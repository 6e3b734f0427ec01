"""``meshmoe bench chain``: one request on a pipeline of nodes with equal shares of the layers, against a single node.

The nodes are processes on this machine and share its CPUs and GPUs. A single request keeps only one node of a chain
busy at a time, so any extra time that the chain takes is the cost of passing a token from node to node.
"""

from __future__ import annotations

import math
import shlex
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import click
import msgspec
import numpy as np
import psutil
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir
from meshmoe.lab.bench.openai_stream import ServerError, StreamedAnswer, ask, node_server
from meshmoe.lab.bench.turns import Progress
from meshmoe.lab.local_mesh import LocalMesh, LocalNode, open_local_mesh
from meshmoe.library.needs import placement_sizes
from meshmoe.mesh.placement.cost.inputs import Mask, ModelBytes
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint

HOLDING = "meshmoe.lab.emulation.fixed_experts"

ROUTES_S = 15.0
"""How long nodes may take to find a route through each other's layers."""


class ChainFigure(msgspec.Struct, frozen=True):
    """The results for one chain and entry node, as medians over the turns.

    Attributes:
        nodes: The number of nodes in the chain.
        asked: The node that received the request, counted from 1. The first node holds the first layers.
        token_ms: The mean time per token between a request's first and last token.
        usual_ms: The median time between two tokens.
        waited_ms: The time per token that the entry node waited for its peers.
        rounds: The number of such waits per token.
        of_one: Throughput relative to a single node in the same turn.
        same: Whether all tokens matched those of the single node.
    """

    nodes: int
    asked: int
    token_ms: float
    usual_ms: float
    waited_ms: float
    rounds: float
    of_one: float
    same: bool


def run_chain(
    model: Path | None, nodes: tuple[int, ...], split: str, join: str, max_tokens: int, turns: int, as_json: bool
) -> None:
    """Run ``meshmoe bench chain``. Its ``--help`` describes the arguments."""
    counts = sorted({1, *(nodes or (2, 3))})
    path = model or bundled_model_dir()
    checkpoint = Checkpoint.open(path, cache_dir=cache_dir())
    sizes = placement_sizes(checkpoint)
    chains = [chain_parts(sizes, count, split) for count in counts]
    checkpoint.manifest(cache_dir=cache_dir())  # cached here so that each chain's first node need not compute it
    flags = ["--model", str(path), "--drafts", "off", "--kv-cache-disk", "off", *shlex.split(join)]
    flags += ["--no-spans"] if split == "experts" else ["--groups", "off"]
    figures = trio.run(_measure, sizes, chains, flags, max_tokens, turns)
    load = psutil.getloadavg()
    if as_json:
        sys.stdout.write(msgspec.json.encode({"load": load, "figures": figures}).decode() + "\n")
    else:
        click.echo(f"{_chain_table(figures)}\n\nload of this machine: {', '.join(f'{one:.1f}' for one in load)}")


def chain_parts(sizes: ModelBytes, count: int, split: str) -> list[Mask]:
    """Return the holdings of ``count`` nodes: a range of ``layers`` each, or some ``experts`` of every layer."""
    axis = ("layers", "experts").index(split)
    length = sizes.exists.shape[axis]
    if count > length:
        raise ConfigError(f"--nodes: this model has {length} {split} to split, too few for {count} nodes")
    owners = np.indices(sizes.exists.shape)[axis] * count // length
    return [sizes.exists & (owners == at) for at in range(count)]


async def _measure(
    sizes: ModelBytes, chains: Sequence[list[Mask]], flags: Sequence[str], max_tokens: int, turns: int
) -> list[ChainFigure]:
    began_s = trio.current_time()
    counts = [len(parts) for parts in chains]

    def tell(words: str) -> None:
        click.echo(f"{trio.current_time() - began_s:5.1f} s  {words}", err=True)

    async with AsyncExitStack() as stack:
        meshes = dict[int, LocalMesh]()
        for count in counts:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True))
            meshes[count] = await stack.enter_async_context(open_local_mesh(Path(directory)))
        tell(f"starting {sum(counts)} nodes")
        async with trio.open_nursery() as nursery:
            for parts in chains:
                nursery.start_soon(start_chain, meshes[len(parts)], sizes, parts, flags, tell)
        asked = {(count, at): [*meshes[count].nodes.values()][at - 1] for count in counts for at in (1, count)}
        for node in asked.values():
            await warm_up(node, 0.0 if "--no-spans" in flags else ROUTES_S)
        found: dict[tuple[int, int], list[StreamedAnswer]] = {key: [] for key in asked}
        for turn in range(turns):
            for key, node in asked.items():
                found[key].append(await _write(node, turn, max_tokens))
            rates = (f"node {at} of {count}: {1 / _token_s(own[-1]):.1f}" for (count, at), own in found.items())
            tell(f"tokens/s at {', '.join(rates)}")
    return [_figure(*key, answers, found[1, 1]) for key, answers in found.items()]


async def start_chain(
    mesh: LocalMesh,
    sizes: ModelBytes,
    parts: list[Mask],
    flags: Sequence[str],
    tell: Progress,
    module: str = HOLDING,
    *,
    pinned: bool = False,
) -> None:
    """Start a chain with a fixed placement, so that every run measures the same split. ``module`` runs a node."""
    count = len(parts)
    held: dict[str, Any] = {f"node-{at}": own for at, own in enumerate(parts, 1)}
    np.savez(mesh.directory / "held.npz", **held)
    for at, (name, own) in enumerate(held.items()):
        percent = min(100, math.ceil(100 * sizes.expert_bytes[own].sum() / sizes.expert_bytes.sum()) + 1)
        peer = ["--peer", await mesh.join_token("node-1")] if mesh.nodes else []
        node = mesh.add(name, "--no-discovery", "--capacity", f"{percent}%", *flags)
        node.prefix = [sys.executable, "-m", module, str(mesh.directory / "held.npz")]
        node.start(*peer)
        if pinned:
            node.pin(at, count)
    tell(f"started the chain of {count}")
    await mesh.wait_serving()
    for at, node in enumerate(mesh.nodes.values(), 1):
        status = await node.status()
        on_gpu = f", {status['gpu']['experts']} of them on {status['gpu']['name']}" if status["gpu"] else ""
        tell(f"node {at} of {count} serves with {status['peers'][0]['experts_held']} experts{on_gpu}")


async def warm_up(node: LocalNode, most_s: float) -> None:
    """Generate on a node until each token passes through the chain exactly once."""
    until_s = trio.current_time() + most_s
    while (await _write(node, 0, 8)).report["rounds_per_token"] > 1 and trio.current_time() < until_s:  # noqa: ASYNC110
        await trio.sleep(0.2)


async def _write(node: LocalNode, number: int, max_tokens: int) -> StreamedAnswer:
    """Complete a prompt that is short enough for its prefill time to be negligible."""
    answer = await ask(node_server(node.name, node.socket_path), f"{number}.", max_tokens)
    if answer.error:
        raise ServerError(f"{node.name}: {answer.error}; log: {node.last_words()}")
    return answer


def _token_s(answer: StreamedAnswer) -> float:
    return float(answer.report["decode_s"] / answer.report["decode_tokens"])


def _figure(nodes: int, asked: int, answers: list[StreamedAnswer], alone: list[StreamedAnswer]) -> ChainFigure:
    pairs = list(zip(answers, alone, strict=True))
    return ChainFigure(
        nodes=nodes,
        asked=asked,
        token_ms=1e3 * median(map(_token_s, answers)),
        usual_ms=1e3 * median(then - before for one in answers for before, then in pairwise(one.arrivals_s)),
        waited_ms=1e3 * median(one.report["remote_wait_s"] / len(one.ids) for one in answers),
        rounds=median(one.report["rounds_per_token"] for one in answers),
        of_one=median(_token_s(theirs) / _token_s(ours) for ours, theirs in pairs),
        same=all(ours.ids == theirs.ids for ours, theirs in pairs),
    )


def _chain_table(figures: Sequence[ChainFigure]) -> str:
    """Format the results as a Markdown table."""
    lines = [
        "| nodes | entry node | tok/s | ratio to one node | ms/token | median | waited for peers | rounds | tokens |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    lines += [
        f"| {one.nodes} | {one.asked} | {1e3 / one.token_ms:.1f} | {one.of_one:.2f} | {one.token_ms:.2f} "
        f"| {one.usual_ms:.2f} | {one.waited_ms:.2f} | {one.rounds:.1f} | {'the same' if one.same else 'DIFFERENT'} |"
        for one in figures
    ]
    return "\n".join(lines)
