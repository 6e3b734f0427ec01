"""Measures the rows of ``meshmoe bench http`` on some servers, and tabulates the results."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from statistics import median
from typing import NamedTuple

import msgspec

from meshmoe.lab.bench.output import show_progress
from meshmoe.lab.bench.servers.client import Client
from meshmoe.lab.bench.servers.mesh_server import MeshServer
from meshmoe.lab.bench.servers.rows import Row, Rows, Workload
from meshmoe.lab.bench.servers.server import Server


class HttpFigure(msgspec.Struct):
    """One result of one server.

    Attributes:
        name: What was measured.
        unit: The unit of the median and of the samples.
        server: The server's name.
        median: The median of the samples.
        samples: Every measurement, in the order in which they were taken.
        of_first: The median, divided by that of the first server.
        meshmoe_ratio: For another program, meshmoe's median on the same machines, divided by this one.
    """

    name: str
    unit: str
    server: str
    median: float
    samples: list[float]
    of_first: float | None = None
    meshmoe_ratio: float | None = None


class Results(NamedTuple):
    """The figures, and the names of the meshes that answered a prompt with other tokens than the first one."""

    figures: list[HttpFigure]
    other_tokens: list[str]


type Samples = dict[tuple[str, str], dict[Server, list[float]]]


async def measure(servers: Sequence[Server], workload: Workload, *, alternates: bool = False) -> Results:
    """Start the servers, measure the workload on each, and stop them.

    They run one after the other, unless they take turns with ``alternates``. The logs of each stay in a numbered
    folder of the workload's directory.

    Raises:
        ServerError: A server has failed.
        ConfigError: Its machines cannot be emulated.
    """
    rows = Rows(servers[0].model, workload)
    clients = [Client(server, workload.fields) for server in servers]
    samples: Samples = {}
    for running in [clients] if alternates else [[client] for client in clients]:
        async with AsyncExitStack() as stack:
            for client in running:
                logs = workload.directory / str(clients.index(client) + 1)
                show_progress(f"starting {client.server.name}; its logs are in {logs}")
                await stack.enter_async_context(client.server.installed(logs))
                await measure_row(Row("first start", 1, rows.first_start), [client], samples)
            for row in rows.chosen():
                await measure_row(row, running, samples)
            for line in (line for client in running for line in client.server.notable_lines()):
                show_progress(line)
    return summarize(clients, samples)


def summarize(clients: Sequence[Client], samples: Samples) -> Results:
    """Reduce the samples to figures, and compare the tokens of all servers that have the same model."""
    differing = []
    for client in clients:
        first = next(one.outputs for one in clients if one.server.model == client.server.model)
        if any(first.get(prompt, ids) != ids for prompt, ids in client.outputs.items()):
            differing.append(client.server.name)
    return Results(_figures(samples), differing)


async def measure_row(row: Row, clients: Sequence[Client], samples: Samples) -> None:
    """Take a row's turns on some servers, and add the readings to ``samples``."""
    for turn in range(row.turns):
        for client in clients:
            client.random.seed(f"{row.name} {turn}")
            for (name, unit), value in (await row.take_turn(client)).items():
                samples.setdefault((name, unit), {}).setdefault(client.server, []).append(value)
                show_progress(f"  {name}: {_number(value)} {unit}")


def _figures(samples: Samples) -> list[HttpFigure]:
    figures = []
    for (name, unit), by_server in samples.items():
        medians = {server: median(values) for server, values in by_server.items()}
        first = next(iter(medians))
        for server, own in medians.items():
            figure = HttpFigure(name, unit, server.name, own, by_server[server])
            if server is not first and medians[first]:
                figure.of_first = own / medians[first]
            meshes = [one for one in medians if isinstance(one, MeshServer) and one.hardware == server.hardware]
            if meshes and server not in meshes and own:
                figure.meshmoe_ratio = medians[meshes[0]] / own
            figures.append(figure)
    return figures


def results_table(title: str, results: Results) -> str:
    """Return the figures as a Markdown table, and say whether the meshes generated the same tokens."""
    lines = [f"| {title} | server | median | ÷ the first | meshmoe ÷ it | each measurement |", "|---" * 6 + "|"]
    for one in results.figures:
        ratios = " | ".join("" if ratio is None else f"{ratio:.2f}×" for ratio in (one.of_first, one.meshmoe_ratio))
        samples = "; ".join(map(_number, one.samples))
        lines.append(f"| {one.name}, {one.unit} | {one.server} | {_number(one.median)} | {ratios} | {samples} |")
    lines += [f"\nOTHER TOKENS than the first server's: {name}" for name in results.other_tokens]
    return "\n".join(lines)


def _number(value: float) -> str:
    return f"{value:,.1f}" if abs(value) >= 10 else f"{value:.2f}"
