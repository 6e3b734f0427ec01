"""Starts this machine's node in the background, for a user at a terminal who has none.

The command downloads the model itself, and starts ``meshmoe join`` only then. Until that node serves, Ctrl-C therefore
leaves no process behind. A lock beside the socket makes several such commands start one node.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

import click
import msgspec
from rich.console import Console

from meshmoe.cli.advice import addressed, command
from meshmoe.cli.chat.models import is_model_path, waits_for_mesh
from meshmoe.cli.chat.placing import ask_place
from meshmoe.cli.client import NodeClient
from meshmoe.cli.join import check_ports, join
from meshmoe.cli.join_options import dry_run
from meshmoe.cli.manage.pull import fetched
from meshmoe.cli.options import MODEL_OR_NAME, socket_option
from meshmoe.cli.progress import Step, print_join_command, showing, steps
from meshmoe.cli.settings.command import stored_value
from meshmoe.cli.settings.schema import checked_settings
from meshmoe.cli.starting.crashes import LOG_FILE, open_new_log, warn_of_crash
from meshmoe.cli.starting.first_run import offer_autostart
from meshmoe.cli.starting.model_offers import confirm_download
from meshmoe.cli.starting.records import required_http
from meshmoe.cli.starting.service_environment import DETACHED
from meshmoe.cli.starting.terminal import can_ask, is_listening, node_runs
from meshmoe.cli.starting.upgrades import check_running_node
from meshmoe.cli.starting.variables import login_variables, path_variables
from meshmoe.core.errors import CheckpointError, ConfigError, MeshmoeError, NoNodeError
from meshmoe.core.files import SOCKET_VARIABLE, at_home, prepare_directory
from meshmoe.core.process.starting import last_error, remove_background_note, starting_activity
from meshmoe.core.system import system
from meshmoe.core.system.base import BACKGROUND_VARIABLE
from meshmoe.library.matching import Copy, resolve
from meshmoe.library.places import copies_in
from meshmoe.network.returning import is_returning, knows_members
from meshmoe.node.local.usage import read_usage
from meshmoe.node.read_ahead import reading_ahead
from meshmoe.state.paths import is_running, model_name, own_state
from meshmoe.state.settings import NodeSettings
from meshmoe.status.schema import NodeStatus

_POLL_S = 0.1

_JOINING_S = 15.0
"""After this time, the members that have not answered are taken to be off."""


@click.command()
@socket_option
def start(socket_path: Path) -> None:
    """Start this machine's node in the background, unless it runs already.

    It takes its options from `meshmoe settings`, and runs until `meshmoe leave`. In a terminal, `meshmoe run` and
    `meshmoe open` do this by themselves. `meshmoe join` runs a node in the foreground instead.
    """
    if is_listening(socket_path):
        click.echo("this machine's node runs already", err=True)
        check_running_node(socket_path)
    else:
        start_node(socket_path, needs_model=False)


def start_node(socket_path: Path, name: str | None = None, *, needs_model: bool = True) -> None:
    """Start a node with the user's settings, and wait for it. If one is starting already, wait for that.

    The node shares a model only if its mesh does, or if the setting ``model`` names one.

    Args:
        socket_path: The node's socket.
        name: The model that the user wants. If no peer can have it, it is downloaded first, if the user agrees.
        needs_model: Whether to wait until that model, or else the default one, can answer. A member does not wait for
            machines that are off, and without ``needs_model`` no node waits for other machines.

    Raises:
        MeshmoeError: The user has declined the download, that has failed, or the node does not start.
    """
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    with _naming_the_setting():
        settings, configured = settings_of(socket_path)
    is_member = bool(settings.peers) or is_returning(settings) or knows_members(settings)
    if not node_runs(socket_path):
        _require_free(settings)
        if isinstance(configured, str) and not is_member:
            with _naming_the_setting(ConfigError):  # The user may decline the download.
                _obtain(configured, settings, console)
        if name is not None and can_ask() and not is_member and not _is_available(name, settings):
            _obtain(name, settings, console)
        offer_autostart(settings, login_variables())
    is_enough = partial(_can_ask_for, socket_path, name, is_member) if needs_model else partial(is_up, socket_path)
    with _only_starter(socket_path, console), _reading_model(name, settings):
        if node_runs(socket_path) and _wait_until_served(settings, None, console, is_enough) is not None:
            return
        _start(settings, console, is_enough)


def _reading_model(name: str | None, settings: NodeSettings) -> AbstractContextManager[None]:
    """Read a model into the page cache during the block. The node learns of it only after its imports."""
    with suppress(MeshmoeError, OSError):  # the request reports what is wrong with the name
        if name is not None and isinstance(path := MODEL_OR_NAME.convert(name, None, None), Path):
            return reading_ahead(settings, path)
    return nullcontext()


@contextmanager
def _naming_the_setting(*errors: type[MeshmoeError]) -> Iterator[None]:
    """Add to a `CheckpointError`, and to ``errors``, that a setting asks for the model. The user may have forgotten."""
    caught: tuple[type[MeshmoeError], ...] = (CheckpointError, *errors)
    try:
        yield
    except caught as error:
        if not stored_value("model"):
            raise
        failure = MeshmoeError(f"{error}. To start without the model of the settings: `meshmoe settings unset model`")
        failure.exit_code = error.exit_code
        raise failure from None


def _can_ask_for(socket_path: Path, name: str | None, is_member: bool, status: NodeStatus) -> bool:
    """Return whether a request need not wait for the shared model: it is for another, or would be refused anyway."""
    if is_member and status.uptime_s > _JOINING_S and _waits_for_peers(status):
        return True
    if name is None or status.phase == "starting" or not (is_member or _waits_for_peers(status)):
        return False
    with suppress(MeshmoeError):  # the command reports it once the node serves
        found = ask_place(socket_path, at_home(name).absolute() if is_model_path(name) else name)
        return found is not None and found.place in ("here", "peer")
    return False


def is_up(socket_path: Path, status: NodeStatus) -> bool:
    """Return whether the node has done all that it can without other machines."""
    return _waits_for_peers(status) or (status.phase == "joining" and waits_for_mesh(NodeClient(socket_path)))


def _waits_for_peers(status: NodeStatus) -> bool:
    is_short = status.coverage is not None and status.coverage.missing_bytes > 0
    is_unanswered = status.phase == "joining" and status.uptime_s > _JOINING_S
    return is_short or is_unanswered or any(peer.needed_experts for peer in status.peers)


def settings_of(socket_path: Path) -> tuple[NodeSettings, Path | str | None]:
    """Return the settings that the node will have, and the model that they name."""
    settings, model = dry_run(join, checked_settings(join.params) | {"socket_path": socket_path})
    return settings, model


def _require_free(settings: NodeSettings) -> None:
    """Report before a download that a node with another socket has the state directory or the ports."""
    try:
        if is_running(settings.state_dir):
            with own_state(settings.state_dir, settings.socket_path):  # raises, and names that node
                pass
        check_ports(required_http(settings), settings.listen)
    except ConfigError:
        if not node_runs(settings.socket_path):  # or else another command has just been faster
            raise


def _is_available(name: str, settings: NodeSettings) -> bool:
    """Return whether the node will know a model: as any command does, or by a path or an alias that it was given."""
    with suppress(CheckpointError):
        if isinstance(MODEL_OR_NAME.convert(name, None, None), Path):
            return True
    paths = [*settings.local_models, *map(Path, read_usage(settings.state_dir).paths)]
    names = [model_name(path) for path in paths if os.path.exists(path)]  # noqa: PTH110 - this one never raises
    given = [Copy("served", one) for one in (*settings.served_model_names, *names)]
    return resolve(name, copies_in(settings.models_dir, given), among=lambda one: one.place != "fetched") is not None


def _obtain(name: str, settings: NodeSettings, console: Console) -> None:
    """Have a model on this machine. Piped input is never taken for an answer. Raises `MeshmoeError`."""
    model = MODEL_OR_NAME.convert(name, None, None)
    if isinstance(model, str):
        if can_ask():
            confirm_download(name, settings, console)
        fetched(model, console, asked=name)


@contextmanager
def _only_starter(socket_path: Path, console: Console) -> Iterator[None]:
    """Wait until no other command is starting a node at a socket, and keep others waiting during the block."""
    prepare_directory(socket_path)
    try:
        descriptor = system.open_to_write(Path(f"{socket_path}.lock"), 0o600)
    except OSError as error:
        raise ConfigError(f"cannot write beside {socket_path}: {error.strerror}: give another --socket") from None
    try:
        with suppress(OSError), console.status("another command is starting this machine's node"):
            system.lock(descriptor)  # without locks, the second node fails because of the first one's state
        yield
    finally:
        os.close(descriptor)


def _start(settings: NodeSettings, console: Console, is_enough: Callable[[NodeStatus], bool]) -> None:
    log_path = settings.state_dir / LOG_FILE
    # -P keeps modules in the working directory from being imported.
    words = [sys.executable, "-P", "-m", "meshmoe", "join", "--log-format", "human"]
    words += [] if stored_value("model") else ["--no-model"]
    environment = os.environ | path_variables()
    environment |= {SOCKET_VARIABLE: str(settings.socket_path.absolute()), BACKGROUND_VARIABLE: DETACHED}
    try:
        with open_new_log(settings.socket_path, settings.state_dir) as log:
            warn_of_crash(settings.socket_path)
            node = system.start_daemon(words, log.buffer, environment)
    except OSError as error:
        raise ConfigError(f"cannot start a node with the log {log_path}: {error.strerror}") from None
    try:
        status = _wait_until_served(settings, node, console, is_enough)
        if status is None:
            ended = f"the node has ended (exit code {node.wait()}): see {log_path}"
            failure = MeshmoeError(last_error(log_path) or ended)
            failure.exit_code = max(1, node.wait())
            raise failure
    except BaseException:
        node.kill()
        node.wait()
        remove_background_note(settings.socket_path)
        raise
    for warning in re.findall(r"^\S+ \S+ WARNING \S+: (.*)", log_path.read_text("utf-8", "replace"), re.MULTILINE):
        console.print(f"warning: {addressed(warning)}", style="yellow", markup=False)
    console.print(f"This machine's node now runs in the background; its log is {log_path}", markup=False)
    console.print(f"  stop it: {command('leave')}", markup=False)
    console.print(f"  web page: {command('open')}", markup=False)
    if not status.serving.ready:
        console.print(f"  the mesh's model is not served yet: {addressed(status.serving.reason)}", markup=False)
    if status.peers:
        print_join_command(console, status, settings, partial(_own_token, settings))


def _own_token(settings: NodeSettings) -> str:
    with suppress(MeshmoeError):
        return str(msgspec.json.decode(NodeClient(settings.socket_path).get("/mesh/own-token"))["word"])
    return ""


def _wait_until_served(
    settings: NodeSettings,
    node: subprocess.Popen[bytes] | None,
    console: Console,
    is_enough: Callable[[NodeStatus], bool],
) -> NodeStatus | None:
    """Show a node's progress. Returns its status once it serves or that ``is_enough``, or None if it has ended.

    ``node`` is its process, if this command has started it.
    """
    socket_path = settings.socket_path
    has_explained = False
    with showing(console) as show:
        while node_runs(socket_path) if node is None else node.poll() is None:
            try:
                status = NodeClient(socket_path).status()
            except NoNodeError:
                show([Step(starting_activity(socket_path) or "starting this machine's node")])
            else:
                if status.serving.ready or is_enough(status):
                    return status
                if status.coverage is not None and status.coverage.missing_bytes and not has_explained:
                    has_explained = True
                    console.print(f"not serving yet: {status.serving.reason}", markup=False)
                    print_join_command(console, status, settings, partial(_own_token, settings))
                show(steps(status))
            time.sleep(_POLL_S)
    return None
