"""``meshmoe pull``: downloads a whole model from a hub to this machine."""

from __future__ import annotations

import datetime
import json
import logging
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec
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

from meshmoe.cli.advice import addressed, command, commands, noted_socket
from meshmoe.cli.client import NodeClient
from meshmoe.cli.failures import import_torch
from meshmoe.cli.join_options import join_parameters
from meshmoe.cli.options import PATH
from meshmoe.cli.progress import ANSWERS
from meshmoe.cli.settings.schema import checked_settings
from meshmoe.cli.starting.terminal import can_ask
from meshmoe.core.errors import CheckpointError, MeshmoeError, UnknownModelError
from meshmoe.core.files import cache_dir, lock_directory, require_intact_blob
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.library.created import read_created
from meshmoe.library.hub_cache import is_offline
from meshmoe.library.matching import Copy, Match, Names, is_among
from meshmoe.library.offers import Offer
from meshmoe.library.places import (
    fetched_into,
    find_named,
    is_short_name,
    keep_as_revision,
    needs_download,
    note_pulled,
    notes_in,
    own_models_dir,
    own_pointer,
    place_beside,
    place_for,
    remember,
    replacement_for,
    repository_of,
    require_mounted,
    stock_for,
    unknown_name,
    warn_unsure,
)
from meshmoe.library.recommended import name_to_pull, recommended_model
from meshmoe.model.files.local import is_unfinished, origin_of
from meshmoe.model.files.names import AmbiguousModelError, HubName, library_name, parse_hub_name
from meshmoe.model.files.ownership import adopt
from meshmoe.model.store.unit_names import ORIGIN_FILE

if TYPE_CHECKING:
    from meshmoe.library.hub.remote import HubModel

_LINE_S = 10.0
_LINE_S_MAX = 300.0
"""The first and the longest interval between progress lines without a terminal. The interval doubles each time."""

_BAR_S = 0.5
"""The shortest interval between updates of a bar. Speeds measured over shorter times give wild estimates."""


@click.command()
@click.argument("name")
@click.option("--to", "target", type=PATH, metavar="DIR", help="Directory to download into.")
@click.option("--revision", metavar="REV", help="Branch, tag or commit, as in NAME@REV.  [default: the main branch]")
@click.option("--json", "as_json", is_flag=True, help="Print the progress and the result as lines of JSON.")
def pull(name: str, target: Path | None, revision: str | None, as_json: bool) -> None:
    """Download or update a model from the Hugging Face hub or from Ollama's library.

    NAME is a recommended model such as gemma4:26b, a name from Ollama's library, OWNER/NAME, OWNER/NAME:TAG for one of
    several GGUF models, or the URL of a model's page or file. Only the files that a node uses are downloaded, and an
    interrupted download resumes. A model that Ollama has on this machine is used as it is.

    $HF_ENDPOINT selects another hub, $HF_TOKEN supplies an access token, and $MESHMOE_OLLAMA_REGISTRY selects a
    mirror of Ollama's registry.

    A mesh needs no whole download: `meshmoe model use NAME` has each machine download its part.

    \b
      meshmoe pull qwen3.5:4b
      meshmoe pull unsloth/Qwen3-30B-A3B-GGUF:Q4_K_M
      meshmoe pull Qwen/Qwen3-30B-A3B --to /srv/models/qwen3
    """
    settings = checked_settings(join_parameters())  # a misspelled `storage` would fill the wrong disk
    asked = name.strip()
    if not (target or revision) and (found := find_named(asked, Match.FULL)) is not None and _is_ollamas(found, asked):
        _report_ollamas(found, as_json=as_json)
        return
    name = _with_revision(repository_of(asked if "/" in asked else _on_hub(asked)), revision)
    created = _replaced_by(name, "" if revision else asked)
    directory = target or place_for(name)
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    _make_directory(directory)
    progress = _JsonLines(console) if as_json else ProgressBars(console)
    lock_directory(directory, progress)
    try:
        with progress.reporting_retries():
            path = _fetch_or_update(name, revision, directory, progress, may_move=target is None)
    except MeshmoeError as error:
        if target is None:
            with suppress(OSError):  # a misspelled name leaves no empty directory behind
                directory.rmdir()
        if not created or not (isinstance(error, UnknownModelError) or is_offline()):
            raise
        progress.say(f"{created} was created on this machine, and stays as it is: {error}")
        return
    note_pulled(asked, path if path.is_dir() else path.parent)
    _take_name(created, progress)
    from meshmoe.encoders.embedding_files.files import kind_of
    from meshmoe.model.checkpoint import is_assistant
    from meshmoe.model.kinds import ROUTES

    kind = kind_of(path)
    if kind == "generate" and not is_assistant(path) and target is None and settings.get("packed_copy") != "off":
        _pack(path, settings, progress)
    if as_json:
        click.echo(json.dumps({"model": name, "kind": kind, "path": str(path)}))
    elif is_assistant(path):
        console.print("give this flag, or the setting of that name, to the node of the model that it drafts for:")
        click.echo(f"--draft-model {system.shell_word(str(path))}")
    elif kind == "generate" and can_ask():
        word = system.shell_word(name if revision else asked)
        console.print(f"chat with it: {command(f'run {word}')}", markup=False)
        console.print(f"serve it on a mesh: {command(f'join --model {word}')}", markup=False)
    elif kind == "generate":
        console.print("serve it on a mesh:")
        _print_serving_commands(path)
    else:
        console.print(f"a node on this machine now answers {ROUTES[kind]} for this model name:")
        click.echo(name)


def _replaced_by(name: str, asked: str = "") -> str:
    """Return the created model whose name a download takes, or nothing."""
    download = Names([Copy("fetched", name)])
    names = (one.name for one in read_created(own_models_dir()))
    return next((one for one in names if download.owner(one) or is_among(asked, [one])), "")


def _take_name(created: str, progress: ProgressBars) -> None:
    """Give a download its name in place of any created model, and have this machine's node see the change at once."""
    from meshmoe.library.removal import remove_created

    if created:
        remove_created(own_models_dir(), created)
        progress.say(f"the download has replaced the model that was created as {created}")
    with suppress(MeshmoeError):  # no node runs
        NodeClient(noted_socket()).get("/v1/models")


def _pack(path: Path, settings: Mapping[str, Any], progress: ProgressBars) -> None:
    """Pack a download for this machine's node. The model is complete even if that is interrupted."""
    from meshmoe.library.packing import pack_ahead

    with progress:
        pack_ahead(path, cache_dir(), progress, settings.get("weights", "published"), settings.get("dtype", "auto"))


def _is_ollamas(found: Copy, asked: str) -> bool:
    """Return whether ``ollama list`` shows a usable model under the name that was asked for."""
    is_listed = found.place == "ollama" and found.name.lower().startswith(asked.lower())
    return is_listed and not replacement_for(found.name, found.path)


def _report_ollamas(found: Copy, *, as_json: bool) -> None:
    require_intact_blob(found.path)
    if as_json:
        from meshmoe.encoders.embedding_files.files import kind_of

        click.echo(json.dumps({"model": found.name, "kind": kind_of(found.path), "path": str(found.path)}))
    else:
        click.echo(f"Ollama has downloaded {found.name} already, and meshmoe uses that file: {found.path}")


def _print_serving_commands(path: Path) -> None:
    for line in commands(f"join --model {system.shell_word(str(path))}"):
        click.echo(line)


def _on_hub(short_name: str) -> str:
    """Return the full name of a recommended model, of an earlier download, or else in Ollama's library.

    Raises:
        CheckpointError: The text cannot be a model's name.
    """
    if (model := recommended_model(short_name)) is not None:
        return model.hub_name
    if (found := find_named(short_name, Match.NO_TAG)) is not None and "/" in found.name:
        return found.name
    if (name := name_to_pull(short_name)) is not None:
        return str(name)
    if (name := library_name(short_name)) is not None and _offers_of(str(name)):  # the registry is turned off
        return str(name)
    from meshmoe.library.choosing import what_fits  # too slow to import for a name that is known

    raise CheckpointError(
        f"{short_name!r} is not the name of a model: write OWNER/NAME on Hugging Face, such as {ANSWERS[0]}, a name "
        f"from Ollama's library, or a recommended name; {what_fits()}"
    )


def _with_revision(name: str, revision: str | None) -> str:
    """Make ``--revision`` part of the name, so that its files are never taken for those of the main branch."""
    parsed = parse_hub_name(name)
    if not revision or parsed is None or parsed.revision:
        return name
    return str(parse_hub_name(f"{name}@{revision}") or name)


def _make_directory(directory: Path) -> None:
    """Create the directory for a download unless it exists. Raises `CheckpointError`."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        place = Path(error.filename or directory)
        if isinstance(error, FileExistsError) and place.is_symlink() and not place.exists():
            problem = f"{place} is a link to {place.readlink()}, which is missing: mount its drive"
        else:
            problem = f"{place} cannot be created: {error.strerror}: fix that"
        raise CheckpointError(f"{problem}, or choose another directory with `meshmoe pull NAME --to DIR`") from error


class _NeededError(CheckpointError):
    """A download would change files that a mesh depends on."""


def _fetch_or_update(
    name: str, revision: str | None, directory: Path, progress: ProgressBars, *, may_move: bool
) -> Path:
    """Do what `_fetch_whole` does, and say how to serve an update. With ``may_move``, it goes beside needed files."""
    use = f"`meshmoe model use {system.shell_word(name)}`"
    before = origin_of(directory) if notes_in(directory) else None
    try:
        path = _fetch_whole(name, revision, directory, progress)
    except _NeededError:
        beside = place_beside(name, directory) if may_move else None
        if beside is None:
            raise
    else:
        if before is not None and before != origin_of(directory):
            progress.say(f"a node serves this revision when it next loads the model; {use} switches a mesh to it")
        return path
    progress.say(f"a mesh depends on the files in {directory}, so the update goes beside them")
    _make_directory(beside)
    lock_directory(beside, progress)
    path = _fetch_whole(name, revision, beside, progress)
    kept = keep_as_revision(name, directory)
    progress.say(
        f"the mesh goes on with the old revision: {use} switches to the new one, and "
        f"`meshmoe rm {system.shell_word(kept)}` then deletes the old one"
    )
    return path


def _prepare_update(directory: Path) -> None:
    """Refuse to change files that a mesh needs, and keep those that a created model has."""
    from meshmoe.library.creating import keep_weights
    from meshmoe.library.dependents import what_depends_on

    if loss := what_depends_on(directory):
        raise _NeededError(
            f"{loss}, so it is not changed: choose another directory with `meshmoe pull NAME --to DIR`, and "
            "switch the mesh to that with `meshmoe model use NAME`"
        )
    keep_weights(own_models_dir(), directory)


def _fetch_whole(name: str, revision: str | None, directory: Path, progress: ProgressBars) -> Path:
    """Download or update a model in a directory that the caller has locked. Returns the path to serve.

    The hub says which files it has. Those of a first copy come from a member of the mesh that has the same.
    """
    with progress.console.status(f"looking up {name}"):  # also covers the slow imports
        import_torch()
        import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
        from meshmoe.library.hub.lookup import look_up
        from meshmoe.library.hub.members import with_member

        adopt(directory, parse_hub_name(name) or HubName(name), own_pointer(name, directory))
        offers = _offers_of(name) if is_unfinished(directory) and not _is_downloaded(name) else []
    try:
        with progress.console.status(f"looking up {name} on the hub"):
            wanted = look_up(name, revision, directory, stock_for(directory))
    except MeshmoeError as error:
        if _replaced_by(name) or (path := _copy_unverified(name, offers, directory, progress, error)) is None:
            raise
        return path
    for offer in offers:
        if (from_member := with_member(wanted, offer, partial(_read_from_member, name, offer.node))) is not None:
            progress.say(f"copying {name} from {offer.node}, verified by the hub's digests")
            try:
                return _fetch_files(name, from_member, directory, progress, is_on_hub=False)
            except MeshmoeError as error:
                progress.say(f"the copy from {offer.node} has failed: {error}")
    return _fetch_files(name, wanted, directory, progress, is_on_hub=True)


def _copy_unverified(
    name: str, offers: list[Offer], directory: Path, progress: ProgressBars, why: MeshmoeError
) -> Path | None:
    """Take a member's model of some name, about which the hub says nothing. Returns None if no copy succeeds."""
    from meshmoe.library.hub.members import look_up_at_member

    for offer in offers:
        revision = offer.origin.rpartition("@")[2][:12]
        progress.warn(
            f"copying {name} from {offer.node}, at revision {revision}, which the hub has not confirmed: {why}"
        )
        try:
            read = partial(_read_from_member, name, offer.node)
            wanted = look_up_at_member(name, offer, read, directory, stock_for(directory))
            return _fetch_files(name, wanted, directory, progress, is_on_hub=False)
        except MeshmoeError as error:
            progress.say(f"the copy from {offer.node} has failed: {error}")
    return None


def _is_downloaded(name: str) -> bool:
    found = find_named(name, Match.EXACT)
    return found is not None and found.place == "fetched"


def _offers_of(name: str) -> list[Offer]:
    """Return the copies of a model that other members have. There are none while this machine runs no node."""
    with suppress(MeshmoeError):
        answer = NodeClient(noted_socket()).post("/mesh/files", {"name": name})
        return msgspec.json.decode(answer, type=list[Offer])
    return []


def _read_from_member(name: str, node: str, file: str, offset_bytes: int, length_bytes: int) -> bytes:
    asked = {"name": name, "node": node, "file": file, "offset_bytes": offset_bytes, "length_bytes": length_bytes}
    return NodeClient(noted_socket()).post("/mesh/files", asked)


def _fetch_files(name: str, wanted: HubModel, directory: Path, progress: ProgressBars, *, is_on_hub: bool) -> Path:
    """Fetch the files of a model that has been looked up. Returns the path to serve."""
    from meshmoe.encoders.embedding_files.description import EmbeddingModel
    from meshmoe.library.hub import download
    from meshmoe.library.hub.digests import fetch_with_digests
    from meshmoe.model.kinds import KIND_NAMES

    _remember_unfinished(name, directory)
    skipped = f", {format_size(wanted.skipped_bytes)} of other files left out" if wanted.skipped_bytes else ""
    count = len(wanted.all_files)
    noun = "file" if count == 1 else "files"
    progress.say(f"{_describe(name, wanted)}: {count} {noun}, {format_size(wanted.size_bytes)}{skipped}")
    with _resumable(), progress:
        if is_on_hub:
            found = fetch_with_digests(wanted, directory, progress, cache_dir(), partial(_prepare_update, directory))
        else:  # hashing along would ask the hub for headers
            found = download.fetch(wanted, directory, progress)
    remember(name, directory)
    if found is None:
        progress.say("complete: an assistant for --draft-model")
    elif isinstance(found, EmbeddingModel):
        progress.say(f"complete: {KIND_NAMES[found.kind]} for up to {found.tokens_max} tokens")
    else:
        part = "slices" if found.architecture.dense else "experts"
        progress.say(f"complete: {len(found.layout.experts())} {part} in {len(found.layers)} layers")
    return fetched_into(directory, name) or directory


@contextmanager
def _resumable() -> Iterator[None]:
    """Tell a user who presses Ctrl-C that the download is not lost."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo("\nstopped: the same command resumes the download", err=True)
        raise


def _remember_unfinished(name: str, directory: Path) -> None:
    """Link a name to a download that is starting, so that it resumes there, unless the name has a complete model."""
    with suppress(AmbiguousModelError):
        if is_unfinished(directory) and needs_download(name):
            remember(name, directory)


def fetched(
    model: Path | str | None, console: Console, note: Callable[[str], None] = lambda _: None, *, asked: str = ""
) -> Path | None:
    """Turn a value of `MODEL_OR_NAME` into a path, downloading the model first if the value is a name.

    ``note`` receives a description of the download as it advances. ``asked`` is the name as the user wrote it.

    Raises:
        CheckpointError: The model is not supported, or cannot be downloaded now.
    """
    if not isinstance(model, str):
        return model
    require_mounted(model)
    directory = place_for(model)
    _make_directory(directory)
    note(f"downloading {model}")
    progress = ProgressBars(console, lambda amount: note(f"downloading {model}: {amount}"))
    lock_directory(directory, progress, lambda: progress.say(f"another process is downloading {model}: waiting"))
    try:
        path = fetched_into(directory, model) or _fetch_whole(model, None, directory, progress)
    except CheckpointError as error:
        has_answered = (directory / ORIGIN_FILE).exists()
        with suppress(OSError):  # a misspelled name leaves no empty directory behind
            directory.rmdir()
        if isinstance(error, UnknownModelError) and is_short_name(asked) and not recommended_model(asked):
            raise unknown_name(asked, "or in Ollama's library") from None
        if has_answered or (copy := find_named(model)) is None:
            raise
        warn_unsure(copy, error)
        return copy.path
    note_pulled(asked, directory)
    return path


def _describe(name: str, found: HubModel) -> str:
    """Describe a download for the user."""
    now = "" if found.name == re.split("[:@]", name)[0] else f", now called {found.name},"
    model = f", {found.files[0].local}" if found.is_gguf else ""
    return f"{name}{now} at {found.commit[:12]}{model}"


class ProgressBars:
    """Shows progress with speed and remaining time: as a bar on a terminal, and as occasional lines in a log."""

    def __init__(self, console: Console, note: Callable[[str], None] = lambda _: None) -> None:
        """``note`` receives the amount done whenever a bar is updated."""
        self._note = note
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
        self._updated_s = 0.0
        self._due_s: dict[str, float] = {}
        self._pause_s: dict[str, float] = {}

    def say(self, line: str) -> None:
        """Print a line above the bars."""
        self.console.print(addressed(line), markup=False, soft_wrap=True)

    def warn(self, line: str) -> None:
        """Print something that the user must know about the result."""
        self.say(f"warning: {line}")

    @contextmanager
    def reporting_retries(self) -> Iterator[None]:
        """Report the hub's retries during the block. A person reads their warnings, and needs nothing more."""
        yield

    def __enter__(self) -> ProgressBars:
        self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    def __call__(self, what: str, done_bytes: int, total_bytes: int) -> None:
        """Report the progress of one activity."""
        now_s = time.monotonic()
        if what not in self._tasks:
            self._tasks[what] = self._progress.add_task(what, total=total_bytes, completed=done_bytes)
            self._pause_s[what] = _LINE_S
            self._due_s[what] = now_s + _LINE_S
            return
        if now_s < self._updated_s + _BAR_S:
            return
        self._updated_s = now_s
        self._progress.update(self._tasks[what], completed=done_bytes)
        self._note(f"{format_size(done_bytes)} of {format_size(total_bytes)}")
        if self.console.is_terminal or now_s < self._due_s[what]:
            return
        self._pause_s[what] = min(_LINE_S_MAX, 2 * self._pause_s[what])
        self._due_s[what] = now_s + self._pause_s[what]
        task = next(task for task in self._progress.tasks if task.id == self._tasks[what])
        speed = f", {format_size(task.speed)}/s" if task.speed else ""
        left = f", {datetime.timedelta(seconds=task.time_remaining)} left" if task.time_remaining else ""
        self.console.print(
            f"{what}: {format_size(done_bytes)} of {format_size(total_bytes)}{speed}{left}", markup=False
        )


class _JsonLines(ProgressBars):
    """Prints progress on standard output, for programs."""

    _amounts = (0, 0)

    @contextmanager
    def reporting_retries(self) -> Iterator[None]:
        """Print the activity ``retrying`` whenever the hub's client warns, which it does only of retries."""

        def report(_: logging.LogRecord) -> bool:
            self._print("retrying")
            return True

        log = logging.getLogger("meshmoe.library.hub.client")
        log.addFilter(report)
        try:
            yield
        finally:
            log.removeFilter(report)

    def warn(self, line: str) -> None:
        """Print a warning as an activity."""
        self._print(f"warning: {line}")

    def _print(self, activity: str) -> None:
        done_bytes, total_bytes = self._amounts
        click.echo(json.dumps({"activity": activity, "done_bytes": done_bytes, "total_bytes": total_bytes}))

    def __call__(self, what: str, done_bytes: int, total_bytes: int) -> None:
        self._amounts = (done_bytes, total_bytes)
        now_s = time.monotonic()
        if now_s >= self._updated_s + _BAR_S or done_bytes == total_bytes:
            self._updated_s = now_s
            self._print(what)
