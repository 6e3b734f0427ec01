"""What a node does until it serves, for whoever waits: live on a terminal, a line a step and a tenth elsewhere."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from rich.console import Console

from meshmoe.core.units import format_size
from meshmoe.node.cluster.addresses import is_here_only
from meshmoe.node.status import NodeStatus

if TYPE_CHECKING:
    from meshmoe.node.node import Node

_PHASES = {
    "starting": "starting",
    "loading": "loading the model",
    "joining": "joining the mesh",
    "fetching": "getting the model from the mesh",
    "serving": "loading",
}

_TOLD_BYTES_MIN = 1 << 20
"""Smaller transfers are over before they are read."""


BUNDLED = "edge-12m"

ANSWERS = ("ibm-granite/granite-3.1-1b-a400m-instruct", "2.7 GB")
"""A model for any box that answers questions, and what is fetched; docs/models.md has larger ones."""


class Step(NamedTuple):
    """Something that is waited for; ``total`` is 0 where nobody knows how much there is."""

    what: str
    done: int = 0
    total: int = 0
    amount: str = ""


@contextmanager
def waiting(console: Console, what: str) -> Iterator[None]:
    """Tell what is waited for in the block; on a terminal something moves, also while this thread imports modules."""
    if console.is_terminal:
        with console.status(what):
            yield
        return
    console.print(f"{what} ...", markup=False)
    yield


def steps(status: NodeStatus) -> list[Step]:
    """What stands between a node and its first answer."""
    found = [
        Step(
            transfer.what if transfer.source == "disk" else f"{transfer.what} from {transfer.source}",
            transfer.done_bytes,
            transfer.total_bytes,
            f"{format_size(transfer.done_bytes)} of {format_size(transfer.total_bytes)}",
        )
        for transfer in status.transfers
        if transfer.done_bytes < transfer.total_bytes >= _TOLD_BYTES_MIN
        and not transfer.what.startswith("expert ")  # counted below
    ]
    coverage = status.coverage
    if coverage is not None and coverage.covered < coverage.total:
        what = "waiting for another box" if coverage.missing_bytes else _PHASES["serving"]
        amount = f"{coverage.covered} of {coverage.total} {status.part}s"
        found.append(Step(what, coverage.covered, coverage.total, amount))
    return found or [Step(_PHASES.get(status.phase, status.phase))]


async def show_progress(node: Node, console: Console) -> None:
    """Show it until cancelled."""
    import trio
    from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn("{task.fields[amount]}"),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress:
        bars: dict[str, int] = {}
        told: dict[str, int] = {}
        while True:
            now = {step.what: step for step in steps(node.status())}
            for what in bars.keys() - now.keys():
                progress.remove_task(bars.pop(what))  # type: ignore[arg-type]
            for what, step in now.items():
                tenth = 10 * step.done // step.total if step.total else 0
                if not console.is_terminal and told.get(what) != tenth:
                    told[what] = tenth
                    console.print(f"{what}{step.amount and f': {step.amount}'} ...", markup=False)
                if what not in bars:
                    bars[what] = progress.add_task(what, total=None, amount="")
                bar = bars[what]
                progress.update(bar, completed=step.done, total=step.total or None, amount=step.amount)  # type: ignore[arg-type]
            await trio.sleep(0.2 if console.is_terminal else 1.0)


async def wait_until_served(node: Node, console: Console) -> None:
    """Return when a request would be served; tell at once where that takes another box."""
    import trio

    told = False
    while not (status := node.status()).serving.ready:
        if not told and status.coverage is not None and status.coverage.missing_bytes:
            told = True
            console.print(f"not serving yet: {status.serving.reason}", markup=False, soft_wrap=True)
            print_join_command(console, status)
        await trio.sleep(0.25)


def print_join_command(console: Console, status: NodeStatus) -> None:
    """What to type on other boxes, on a line of its own that can be copied whole."""
    own = next((peer.address for peer in status.peers if peer.is_self), "")
    if is_here_only(own.rpartition(":")[0].strip("[]")):
        console.print(f"  join from this box (no other one reaches {own}):", markup=False)
    else:
        console.print("  join from another box:")
    console.print(f"    {status.join_command}", style="bold", markup=False, soft_wrap=True)


def better_model(model: str) -> str | None:
    """A line for people who begin a mesh with the bundled model, which knows too little to answer; None for others."""
    name, size = ANSWERS
    return f"for a model that answers ({size}): meshmoe join --model {name}" if model == BUNDLED else None


def first_request(model: str, *, chats: bool) -> str:
    """A command that shows a model at its best.

    Args:
        model: Its name.
        chats: Whether it was taught to answer.
    """
    if model == BUNDLED:  # a word's gloss is what it continues best, and it ends after eight words
        return 'meshmoe run "telescope: an" --max-tokens 10'
    return 'meshmoe run --chat "What is a telescope?"' if chats else 'meshmoe run "A telescope is" --max-tokens 64'
