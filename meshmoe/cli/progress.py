"""Shows a node's progress while it starts and loads weights: live bars on a terminal, and otherwise a line per 10%."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.state.settings", "rich.live", "rich.progress", "trio"]

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

import trio
from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, Progress, SpinnerColumn, TaskID, TextColumn, TimeElapsedColumn
from rich.text import Text

from meshmoe.cli.advice import addressed, command
from meshmoe.core.files import read_settings
from meshmoe.core.ids import in_words
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.library.recommended import RECOMMENDED
from meshmoe.network.addresses import is_here_only
from meshmoe.state.settings import NodeSettings
from meshmoe.status.progress import NodeProgress, mesh_progress
from meshmoe.status.schema import NodeStatus, SwitchStatus
from meshmoe.status.slowdowns import loading_progress

if TYPE_CHECKING:
    from meshmoe.mesh.custody.budget import LoadingProgress
    from meshmoe.node.node import Node

_PHASES = {
    "starting": "starting",
    "loading": "loading the model",
    "joining": "joining the mesh",
    "fetching": "fetching the model from the mesh",
    "serving": "loading",
}

_PAUSE_S_PER_EXPERT = 1e-4
"""Keeps the time spent on status snapshots to a few percent, however many experts a model has."""

_SHOWN_BYTES_MIN = 1 << 20
"""Smaller transfers finish before the user could read about them."""

_LATER_BYTES_MIN = 256 << 20
"""Placement keeps moving a few experts while a node serves, which is not worth a line."""

_SETTLED_S = 3.0
"""A shorter pause between two transfers is not the end of loading."""

_BUNDLED = "edge-12m"

ANSWERS = ("ibm-granite/granite-3.1-1b-a400m-instruct", "2.7 GB")
"""The name and download size of a small chat model on Hugging Face, as an example of such a name."""


class Step(NamedTuple):
    """One thing that startup is waiting for. ``total`` is 0 if its size is unknown.

    If it ``is_line``, a terminal shows only its ``amount``, which leaves no space for a bar.
    """

    what: str
    done: int = 0
    total: int = 0
    amount: str = ""
    is_line: bool = False


@contextmanager
def waiting(console: Console, what: str) -> Iterator[None]:
    """Show ``what`` during the block. On a terminal, a spinner keeps turning even while this thread imports modules."""
    if console.is_terminal:
        with console.status(what):
            yield
        return
    console.print(f"{what} ...", markup=False)
    yield


def switch_steps(switch: SwitchStatus) -> list[Step]:
    """Return the progress of a switch, while it hashes or fetches weights."""
    if switch.done_bytes >= switch.total_bytes:
        return []
    if switch.progress is None:
        amount = f"{format_size(switch.done_bytes)} of {format_size(switch.total_bytes)}"
        return [Step("verifying" if switch.is_verifying else "hashing", switch.done_bytes, switch.total_bytes, amount)]
    what = "downloading" if switch.is_download else "copying"
    return [Step(what, switch.done_bytes, switch.total_bytes, str(switch.progress), is_line=True)]


def steps(status: NodeStatus) -> list[Step]:
    """List the steps that remain before the node can serve."""
    found = [
        Step(
            transfer.what if transfer.source == "disk" else f"{transfer.what} from {transfer.source}",
            transfer.done_bytes,
            transfer.total_bytes,
            f"{format_size(transfer.done_bytes)} of {format_size(transfer.total_bytes)}",
        )
        for transfer in status.transfers
        if transfer.done_bytes < transfer.total_bytes >= _SHOWN_BYTES_MIN and not transfer.experts  # counted below
    ]
    coverage = status.coverage
    if coverage is not None and coverage.covered < coverage.total:
        needed = [peer.node for peer in status.peers if peer.needed_experts]
        needed += [
            peer.node for peer in status.peers if set(peer.gateway_for) & set(needed) and peer.node not in needed
        ]
        what = _PHASES["serving"]
        if needed or coverage.missing_bytes:
            what = f"waiting for {in_words(needed) or 'another node'}"
        amount = f"{coverage.covered} of {coverage.total} {status.part}s"
        found.append(Step(what, coverage.covered, coverage.total, amount))
    if status.phase in ("joining", "fetching") and len(status.peers) < 2:  # There is no mesh to speak of yet.
        return found or [Step(_PHASES["starting"])]
    found = found or [Step(_PHASES.get(status.phase, status.phase))]
    if (progress := loading_progress(status)) is not None and progress.left_bytes >= _SHOWN_BYTES_MIN:
        found.append(Step("all nodes", found[-1].done, found[-1].total, str(progress), is_line=True))
    return found


async def show_progress(node: Node, console: Console) -> None:
    """Show the node's progress until cancelled."""
    with showing(console) as show:
        while True:
            status = node.status()
            show(steps(status))
            await trio.sleep(_pause_s(status, 0.2 if console.is_terminal else 1.0))


async def show_switches(node: Node, console: Console) -> None:
    """Show how far the mesh is with fetching each model that it is asked to share, until cancelled."""
    commands = node.shared.commands
    while True:
        await commands.until_preparing()
        with showing(console) as show:
            while commands.is_preparing and (switch := commands.status()) is not None:
                show(switch_steps(switch))
                await trio.sleep(0.5)


async def show_loading(node: Node, console: Console) -> None:
    """Show each larger batch of weights that a serving node loads, and what it holds afterwards, until cancelled.

    The first batch of a node that lacks experts is always shown, because the user may be waiting for a complete copy.
    """
    if (worker := node.worker) is None:
        return
    loading = worker.custody.loading
    least_bytes = _LATER_BYTES_MIN
    if len(worker.pool.weights()) < len(worker.model.experts) and len((status := node.status()).peers) > 1:
        least_bytes = 1
        held = f"{len(worker.pool.weights()):,} of {len(worker.model.experts):,} {status.part}s"
        is_early = worker.readiness.serves_early
        rest = "loads others from its disk" if is_early else "relies on the other nodes for the rest"
        console.print(f"{status.node} holds {held} so far, and {rest}", soft_wrap=True)
    held_bytes = worker.pool.used_bytes
    del worker  # a switch of the model must be able to free its weights
    has_said_whole = False
    while (now_bytes := _held_bytes(node)) is not None:
        if max(loading.left_bytes, now_bytes - held_bytes) >= least_bytes:
            await _show_batch(node, console, loading)
            status = node.status()
            console.print(_holdings_note(status), markup=False, soft_wrap=True)
            has_said_whole = _holds_all(status)
            least_bytes = _LATER_BYTES_MIN
        elif has_said_whole and now_bytes < held_bytes and not _holds_all(status := node.status()):
            console.print(f"{status.node} is handing {status.part}s over, and now relies on the other nodes for those")
            has_said_whole = False
        held_bytes = _held_bytes(node) or 0
        await trio.sleep(1.0)


def _held_bytes(node: Node) -> int | None:
    return None if node.worker is None else node.worker.pool.used_bytes


async def _show_batch(node: Node, console: Console, loading: LoadingProgress) -> None:
    """Show the progress until the node has been loading nothing for a while."""
    what = f"loading {node.status().part}s"
    console.print(f"{what}; requests are served meanwhile", soft_wrap=True)
    began_bytes = loading.done_bytes
    busy_s = trio.current_time()
    with showing(console) as show:
        while trio.current_time() - busy_s < _SETTLED_S:
            done_bytes = loading.done_bytes - began_bytes
            own = NodeProgress(loading.left_bytes, loading.bytes_per_s, done_bytes)
            if (progress := mesh_progress({"this node": own})) is not None:
                busy_s = trio.current_time()
                show([Step(what, done_bytes, done_bytes + own.left_bytes, str(progress), is_line=True)])
            else:
                show([])
            await trio.sleep(0.5)


def _holds_all(status: NodeStatus) -> bool:
    return status.model is not None and bool(status.peers) and status.peers[0].experts_held == status.model.experts


def _holdings_note(status: NodeStatus) -> str:
    """Say what a node holds after loading, and whether it could serve without the other nodes."""
    if status.model is None or not status.peers:
        return "loading has stopped"
    me = status.peers[0]
    if _holds_all(status):
        return f"loading has finished: {status.node} holds the whole model, and can serve it without other nodes"
    held = f"{me.experts_held:,} of {status.model.experts:,} {status.part}s ({format_size(me.held_bytes)})"
    if me.experts_held < status.experts_wanted:
        why = me.disk_problem or addressed("see `meshmoe status`")
        return f"loading has paused: {status.node} holds {held}, and should hold {status.experts_wanted:,}: {why}"
    return f"loading has finished: {status.node} holds {held}, and relies on the other nodes for the rest"


@contextmanager
def showing(console: Console) -> Iterator[Callable[[list[Step]], None]]:
    """Yield a function that shows the current steps, in place of the earlier ones."""
    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn("{task.fields[amount]}"),
        TimeElapsedColumn(),
    )
    progress = Progress(*columns, console=console)
    bars: dict[str, TaskID] = {}
    printed: dict[str, int] = {}

    def print_tenths(current: list[Step]) -> None:
        for step in current:
            tenth = 10 * step.done // step.total if step.total else 0
            if printed.get(step.what) != tenth:
                printed[step.what] = tenth
                console.print(f"{step.what}{step.amount and f': {step.amount}'} ...", markup=False)

    def draw(current: list[Step]) -> None:
        now = {step.what: step for step in current if not step.is_line}
        for what in bars.keys() - now.keys():
            progress.remove_task(bars.pop(what))
        for what, step in now.items():
            if what not in bars:
                bars[what] = progress.add_task(what, total=None, amount="")
            progress.update(bars[what], completed=step.done, total=step.total or None, amount=step.amount)
        lines = [Text(step.amount) for step in current if step.is_line]
        live.update(Group(*([progress] if bars else []), *lines))

    if not console.is_terminal:
        yield print_tenths
        return
    with Live(console=console, transient=True, refresh_per_second=5) as live:
        yield draw


async def wait_until_served(node: Node, console: Console) -> None:
    """Wait until the node can serve. If that needs another node, print the join command at once."""
    printed = False
    while not (status := node.status()).serving.ready:
        if not printed and status.coverage is not None and status.coverage.missing_bytes:
            printed = True
            console.print(f"not serving yet: {status.serving.reason}", markup=False, soft_wrap=True)
            if not any(peer.needed_experts for peer in status.peers):
                print_join_command(console, status, node.settings, node.join_token)
        await trio.sleep(_pause_s(status, 0.25))


def _pause_s(status: NodeStatus, least_s: float) -> float:
    """Return the pause after a status. With thousands of experts, each takes time that loading them needs."""
    return max(least_s, _PAUSE_S_PER_EXPERT * status.model.experts if status.model is not None else 0.0)


def print_join_command(console: Console, status: NodeStatus, settings: NodeSettings, token: Callable[[], str]) -> None:
    """Print the command that joins another node, on a line of its own so that it is easy to copy.

    It includes the options that all nodes should share. If only this machine can reach the node, it also gives
    the new node its own name, socket and ports. Only a terminal gets a ``token``, which may be empty.
    """
    join_command = "" if status.secured else status.join_command
    if status.secured and console.is_terminal and (word := token()):  # logs end up in bug reports
        join_command = f"meshmoe join --peer {word}"
    if not join_command:
        console.print(f"  add a machine: {command('token new')}", markup=False, soft_wrap=True)
        return
    own = next((peer.address for peer in status.peers if peer.is_self), "")
    host = own.rpartition(":")[0]
    is_local = is_here_only(host.strip("[]"))
    shared: dict[str, str] = {"weights": settings.weights, "kv-cache-type": settings.kv_cache_type}
    shared |= {"dtype": settings.dtype, "decode": settings.decode, "membership": settings.membership}
    options = [f"--{flag} {value}" for flag, value in shared.items() if value not in ("auto", "published", "lan")]
    if is_local:
        taken = {peer.node for peer in status.peers}
        sockets = settings.socket_path.absolute().parent
        names = (f"node{number}" for number in itertools.count(2))
        name = next(name for name in names if name not in taken and not (sockets / f"{name}.sock").exists())
        options += [f"--name {name}", f"--socket {system.shell_word(str(sockets / f'{name}.sock'))}"]
        options.append(f"--listen {system.shell_word(f'{host}:0')}")
        if read_settings():  # such as a port for HTTP, which only one node can have
            options.append("--no-settings")
    where = f"this machine (others cannot reach {own})" if is_local else "another machine"
    console.print(f"  join from {where}:", markup=False)
    line = join_command.replace("--peer", " ".join([*options, "--peer"]), 1)
    console.print(f"    {line}", style="bold", markup=False, soft_wrap=True)


def better_model(model: str, status: NodeStatus | None = None) -> str | None:
    """Suggest a chat model to share, or without a ``status`` to run, if ``model`` is the bundled one."""
    if model != _BUNDLED:
        return None
    from meshmoe.library.choosing import best_for  # too slow to import for every command

    best = best_for(status) or RECOMMENDED[0]
    verb = "run" if status is None else "model use"
    return f"for a real chat model ({best.download}): {command(f'{verb} {best.name}')}"


def first_request(model: str, *, chats: bool) -> str:
    """Suggest a first command that suits the model. ``chats`` says whether it has a chat template."""
    if model == _BUNDLED:  # it is best at completing dictionary definitions, and this one ends after eight words
        return command('run "telescope: an" --max-tokens 10')
    return command('run --chat "What is a telescope?"' if chats else 'run "A telescope is" --max-tokens 64')
