"""``meshmoe model fetch``: a whole checkpoint from a hub, or the trunk and some experts of it."""

from __future__ import annotations

import datetime
import shlex
import shutil
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING

import click
from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    Progress,
    TaskID,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)

from meshmoe.cli.options import PATH
from meshmoe.core.config import Capacity, parse_capacity, parse_profile
from meshmoe.core.errors import CheckpointError, ConfigError, WireError
from meshmoe.core.ids import ExpertId, node_id
from meshmoe.core.units import format_size
from meshmoe.node.paths import (
    fetched_into,
    is_unfinished,
    needs_download,
    place_for,
    read_data_file,
    remember,
    repository_of,
)
from meshmoe.node.settings import capacity_of, default_node_name

if TYPE_CHECKING:
    from meshmoe.model.hub.download import HubModel
    from meshmoe.model.layout import Layout
    from meshmoe.model.store.manifest import Manifest

Choose = Callable[["Layout"], Collection[ExpertId]]

LINE_S, LINE_S_MAX = 10.0, 300.0
"""When progress is told first where there is no terminal, and how rarely at last; each pause is twice the last one."""

BAR_S = 0.5
"""How often a bar is told at most: the speed of a moment, or of a small file, would foretell hours."""


@click.command()
@click.argument("name")
@click.option("--to", "target", type=PATH, metavar="DIR", help="Where to put it.")
@click.option("--revision", metavar="REV", help="Branch, tag or commit.  [default: the main branch]")
@click.option("--part", metavar="K/N", help="Trunk and the K-th of N parts of the experts; 2-3/4 is two of four.")
@click.option("--capacity", metavar="SIZE", help="Trunk and as many experts as that: 6GiB, or 40% of the model's.")
@click.option("--profile", metavar="FILE", help="As --capacity, with what a box of this profile has for experts.")
@click.option("--trunk-only", is_flag=True, help="No expert at all.")
@click.option("--name", "node", metavar="NAME", help="Of the node, with --capacity.  [default: the host name]")
@click.option(
    "--manifest",
    "manifest_file",
    type=PATH,
    metavar="FILE",
    help="What `meshmoe model manifest` wrote on a box that has read the whole model: spares reading all of it here.",
)
def fetch(
    name: str,
    target: Path | None,
    revision: str | None,
    part: str | None,
    capacity: str | None,
    profile: str | None,
    trunk_only: bool,
    node: str | None,
    manifest_file: Path | None,
) -> None:
    """Get the model NAME (OWNER/NAME, or OWNER/NAME:TAG for one of several GGUF models) from the Hugging Face hub.

    What an earlier try has begun goes on.

    Only what a node uses is fetched. $HF_ENDPOINT names another hub, $HF_TOKEN a key. With --part, --capacity,
    --profile or --trunk-only, only those weights are kept. Unless there is a manifest, all others are read too, once,
    for their digests, and not kept.

    \b
      meshmoe model fetch Qwen/Qwen3-30B-A3B
      meshmoe model fetch unsloth/Qwen3-30B-A3B-GGUF:Q4_K_M
      meshmoe model fetch Qwen/Qwen3-30B-A3B --to /srv/models/qwen3
      meshmoe model fetch Qwen/Qwen3-30B-A3B --part 1/3
      meshmoe model fetch Qwen/Qwen3-30B-A3B --part 2/3 --manifest qwen3.manifest
    """
    choose = _choice(part, capacity, profile, trunk_only, node)
    name = repository_of(name)
    directory = target or place_for(name)
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    if choose is not None:
        _fetch_parts(name, revision, directory, choose, manifest_file, console)
    elif manifest_file is not None:
        raise ConfigError("--manifest is for --part, --capacity, --profile or --trunk-only: a whole model needs none")
    else:
        from meshmoe.core.files import lock_directory

        directory.mkdir(parents=True, exist_ok=True)
        progress = _Bars(console)
        lock_directory(directory, progress)
        path = _fetch_whole(name, revision, directory, progress)
        console.print("start a mesh with it:")
        click.echo(f"meshmoe join --model {shlex.quote(str(path))}")


def _choice(
    part: str | None, capacity: str | None, profile: str | None, trunk_only: bool, node: str | None
) -> Choose | None:
    """Which experts are wanted; None for the whole model."""
    if (part is not None) + (capacity is not None or profile is not None) + trunk_only > 1:
        raise ConfigError("--part, --capacity (or --profile) and --trunk-only are three ways to say it: give one")
    if node is not None and capacity is None and profile is None:
        raise ConfigError("--name goes with --capacity or --profile")
    if part is capacity is profile is None and not trunk_only:
        return None
    from meshmoe.model.hub.parts import experts_of_part, experts_that_fit, parse_part

    if trunk_only:
        return lambda _: ()
    if part is not None:
        wanted = parse_part(part)
        return lambda layout: experts_of_part(layout, wanted)
    room = _room(capacity, profile)
    me = node_id(node) if node is not None else default_node_name()
    return lambda layout: experts_that_fit(layout, room, me)


def _room(capacity: str | None, profile: str | None) -> Capacity:
    box = parse_profile(*read_data_file("nodes", profile, "--profile")) if profile is not None else None
    room = capacity_of(parse_capacity(capacity) if capacity is not None else None, box)
    if room is None:
        raise ConfigError(f"--profile: {profile} does not say a capacity: give --capacity")
    return room


def _fetch_whole(name: str, revision: str | None, directory: Path, progress: _Bars) -> Path:
    """Download or update a model in a directory that the caller has locked. Returns the path to serve."""
    with progress.console.status(f"asking the hub for {name}"):  # also while modules are imported
        import meshmoe.model.quick_imports  # noqa: F401 - before what it imports
        from meshmoe.model.hub.download import fetch, look_up

        wanted = look_up(name, revision, directory)
    if is_unfinished(directory) and needs_download(name):  # to resume here; a complete model keeps its name until then
        remember(name, directory)
    skipped = f", {format_size(wanted.skipped_bytes)} of other files left out" if wanted.skipped_bytes else ""
    progress.say(f"{_told(name, wanted)}: {len(wanted.all_files)} files, {format_size(wanted.size_bytes)}{skipped}")
    with progress:
        found = fetch(wanted, directory, progress)
    remember(name, directory)
    part = "slices" if found.architecture.dense else "experts"
    progress.say(f"complete: {len(found.layout.experts())} {part} in {len(found.layers)} layers")
    return fetched_into(directory, name) or directory


def fetched(model: Path | str | None, console: Console) -> Path | None:
    """What `MODEL_OR_NAME` gives, as a directory: a model that is only named is fetched first.

    Raises:
        CheckpointError: It could not be served, or cannot be fetched now; the message says why.
    """
    from meshmoe.core.files import lock_directory

    if not isinstance(model, str):
        return model
    directory = place_for(model)
    directory.mkdir(parents=True, exist_ok=True)
    progress = _Bars(console)
    lock_directory(directory, progress, lambda: progress.say(f"another process fetches {model}: waiting for it"))
    return fetched_into(directory, model) or _fetch_whole(model, None, directory, progress)


def _fetch_parts(
    name: str, revision: str | None, directory: Path, choose: Choose, manifest_file: Path | None, console: Console
) -> None:
    from meshmoe.core.files import lock_directory
    from meshmoe.model.checkpoint import Checkpoint
    from meshmoe.model.hub.download import look_up
    from meshmoe.model.hub.local import has_safetensors
    from meshmoe.model.hub.parts import fetch_headers, fetch_parts, work_dir
    from meshmoe.model.store.partial import PartialStore, is_store

    if has_safetensors(directory) or not (is_store(directory) or is_unfinished(directory)):
        Checkpoint.open(directory)
        raise CheckpointError(f"{directory} has the whole model already: give another place with --to")
    directory.mkdir(parents=True, exist_ok=True)
    with _Bars(console) as progress:
        lock_directory(directory, progress)
        manifest = _manifest_from(manifest_file)
        if manifest is None and is_store(directory):
            manifest = PartialStore.open(directory).manifest
        probe = directory / ".hub"
        probe.mkdir(exist_ok=True)
        model = look_up(name, revision, probe)
        remember(name, directory)
        work = work_dir(directory, model.commit)
        if work.exists():
            shutil.rmtree(probe)
        else:
            probe.rename(work)
        parts = fetch_headers(model, work, choose)
        experts, part = len(parts.remote.layout.experts()), "slices" if parts.remote.architecture.dense else "experts"
        first = "" if manifest is not None else f"; all {format_size(parts.total_bytes)} are read once for the digests"
        console.print(
            f"{_told(name, model)}: trunk and {len(parts.wanted)} of {experts} {part}, "
            f"{format_size(parts.wanted_bytes)}{first}"
        )
        store = fetch_parts(model, parts, directory, manifest, progress)
    here = len(store.stored_experts())
    rest = "" if here == experts else f", of {experts}: other boxes or a later fetch must bring the rest"
    console.print(f"model {store.model_digest}: here are trunk and {here} {part}{rest}")
    click.echo(f"meshmoe join --model {shlex.quote(str(directory))}")


def _told(name: str, found: HubModel) -> str:
    """What is fetched, in words."""
    now = "" if found.name == name.partition(":")[0] else f", now called {found.name},"
    model = f", {found.files[0].local}" if found.is_gguf else ""
    return f"{name}{now} at {found.commit[:12]}{model}"


def _manifest_from(path: Path | None) -> Manifest | None:
    from meshmoe.model.store.manifest import decode_manifest

    if path is None:
        return None
    try:
        return decode_manifest(path.read_bytes())
    except (WireError, OSError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise CheckpointError(f"{path} cannot be used as a manifest: {reason}") from error


class _Bars:
    """Progress as a bar on a terminal, and as a line now and then in a log; with speed and time left."""

    def __init__(self, console: Console) -> None:
        columns = (TextColumn("{task.description}"), BarColumn(), DownloadColumn(binary_units=True))
        self.console = console
        self._progress = Progress(
            *columns,
            TransferSpeedColumn(),
            TimeRemainingColumn(),
            console=console,
            transient=True,
            disable=not console.is_terminal,
        )
        self._tasks: dict[str, TaskID] = {}
        self._told_s = 0.0
        self._due_s: dict[str, float] = {}
        self._pause_s: dict[str, float] = {}

    def say(self, line: str) -> None:
        """Print a line above the bars."""
        self.console.print(line, markup=False, soft_wrap=True)

    def __enter__(self) -> _Bars:
        self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    def __call__(self, what: str, done_bytes: int, total_bytes: int) -> None:
        now_s = time.monotonic()
        if what not in self._tasks:
            self._tasks[what] = self._progress.add_task(what, total=total_bytes, completed=done_bytes)
            self._pause_s[what], self._due_s[what] = LINE_S, now_s + LINE_S
            return
        if now_s < self._told_s + BAR_S:
            return
        self._told_s = now_s
        self._progress.update(self._tasks[what], completed=done_bytes)
        if self.console.is_terminal or now_s < self._due_s[what]:
            return
        self._pause_s[what] = min(LINE_S_MAX, 2 * self._pause_s[what])
        self._due_s[what] = now_s + self._pause_s[what]
        task = next(task for task in self._progress.tasks if task.id == self._tasks[what])
        speed = f", {format_size(task.speed)}/s" if task.speed else ""
        left = f", {datetime.timedelta(seconds=task.time_remaining)} left" if task.time_remaining else ""
        self.console.print(
            f"{what}: {format_size(done_bytes)} of {format_size(total_bytes)}{speed}{left}", markup=False
        )
