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
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from rich.console import Console

from meshmoe.cli.advice import socket_flag
from meshmoe.cli.client import NodeClient
from meshmoe.cli.join import check_ports, join
from meshmoe.cli.join_options import dry_run
from meshmoe.cli.model_fetch import fetched
from meshmoe.cli.options import MODEL_OR_NAME
from meshmoe.cli.progress import Step, print_join_command, showing, steps
from meshmoe.cli.settings.schema import checked_settings
from meshmoe.cli.starting.model_offers import confirm_download, first_model
from meshmoe.cli.starting.terminal import is_listening
from meshmoe.core.errors import ConfigError, MeshmoeError, NoNodeError
from meshmoe.core.files import SETTINGS_VARIABLE, SOCKET_VARIABLE, at_home, prepare_directory
from meshmoe.core.starting import starting_activity
from meshmoe.core.system import system
from meshmoe.node.cluster.returning import is_returning, knows_members
from meshmoe.node.paths import is_running, own_state
from meshmoe.node.settings import NodeSettings
from meshmoe.node.status.schema import NodeStatus

LOG_FILE = "node.log"
"""In the state directory: the output of the node that was last started in the background."""

_POLL_S = 0.25

_PATH_VARIABLES = (SETTINGS_VARIABLE, "HF_HOME", "HF_HUB_CACHE", "HF_TOKEN_PATH", "OLLAMA_MODELS", "SSL_CERT_FILE")
"""Variables that may name paths in the working directory, which the node does not keep."""


def start_node(socket_path: Path, name: str | None = None) -> None:
    """Start a node with the user's settings, and wait until it serves. If one is starting already, wait for that.

    Args:
        socket_path: The node's socket.
        name: The model to serve, which is downloaded if the user agrees. Without it, the node serves its last model,
            or one that the user chooses. A member of a mesh always serves that mesh's model.

    Raises:
        MeshmoeError: The user has declined the download, that has failed, or the node does not start.
    """
    console = Console(stderr=True, highlight=False, soft_wrap=True)
    settings, configured = dry_run(join, checked_settings(join.params) | {"socket_path": socket_path})
    model = None
    if not _is_under_way(socket_path):
        _require_free(settings)
        is_member = bool(settings.peers) or is_returning(settings) or knows_members(settings)
        if not is_member and (name is not None or not isinstance(configured, Path)):
            model = _obtain(name or configured, settings, console)
    with _only_starter(socket_path, console):
        if _is_under_way(socket_path) and _wait_until_served(settings, None, console) is not None:
            return
        _start(settings, model, console)


def _is_under_way(socket_path: Path) -> bool:
    return starting_activity(socket_path) is not None or is_listening(socket_path)


def _require_free(settings: NodeSettings) -> None:
    """Report before a download that a node with another socket has the state directory or the ports."""
    try:
        if is_running(settings.state_dir):
            with own_state(settings.state_dir, settings.socket_path):  # raises, and names that node
                pass
        check_ports(settings.http, settings.listen)
    except ConfigError:
        if not _is_under_way(settings.socket_path):  # or else another command has just been faster
            raise


def _obtain(name: str | None, settings: NodeSettings, console: Console) -> str | None:
    """Have a model on this machine. Returns its value for ``--model``, or None if the node needs none."""
    if name is None:
        path = first_model(settings, console, lambda _: None)
        return None if path is None else str(path)
    model = MODEL_OR_NAME.convert(name, None, None)
    if isinstance(model, str):
        confirm_download(name, settings, console)
    path = fetched(model, console, asked=name)
    assert path is not None
    return str(path.absolute())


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


def _start(settings: NodeSettings, model: str | None, console: Console) -> None:
    log_path = settings.state_dir / LOG_FILE
    # -P keeps modules in the working directory from being imported.
    command = [sys.executable, "-P", "-m", "meshmoe", "join", "--log-format", "human"]
    command += [] if model is None else ["--model", model]
    environment = os.environ | {SOCKET_VARIABLE: str(settings.socket_path.absolute())}
    environment |= {name: str(at_home(os.environ[name]).absolute()) for name in _PATH_VARIABLES if os.environ.get(name)}
    try:
        system.make_private_directory(settings.state_dir)
        with os.fdopen(system.open_to_write(log_path, 0o600), "wb") as log:  # it will have a join token
            log.truncate(0)
            node = system.start_daemon(command, log, environment)
    except OSError as error:
        raise ConfigError(f"cannot start a node with the log {log_path}: {error.strerror}") from None
    try:
        status = _wait_until_served(settings, node, console)
    except BaseException:
        node.kill()
        node.wait()
        raise
    output = log_path.read_text("utf-8", "replace")
    if status is None:
        errors = re.findall("^meshmoe: (.*)", output, re.MULTILINE)
        failure = MeshmoeError(
            errors[-1] if errors else f"the node has ended (exit code {node.wait()}): see {log_path}"
        )
        failure.exit_code = max(1, node.wait())
        raise failure
    for warning in re.findall(r"^\S+ \S+ WARNING \S+: (.*)", output, re.MULTILINE):
        console.print(f"warning: {warning}", style="yellow", markup=False)
    where = socket_flag(settings.socket_path)
    console.print(f"This machine's node now runs in the background; its log is {log_path}", markup=False)
    console.print(f"  stop it: meshmoe leave{where}", markup=False)
    console.print(f"  web page: meshmoe open{where}", markup=False)
    print_join_command(console, status, settings)


def _wait_until_served(
    settings: NodeSettings, node: subprocess.Popen[bytes] | None, console: Console
) -> NodeStatus | None:
    """Show a node's progress. Returns its status once it serves, or None if it has ended.

    ``node`` is its process, if this command has started it.
    """
    socket_path = settings.socket_path
    has_explained = False
    with showing(console) as show:
        while _is_under_way(socket_path) if node is None else node.poll() is None:
            try:
                status = msgspec.json.decode(NodeClient(socket_path).get("/mesh/status"), type=NodeStatus)
            except NoNodeError:
                show([Step(starting_activity(socket_path) or "starting this machine's node")])
            else:
                if status.serving.ready:
                    return status
                if status.coverage is not None and status.coverage.missing_bytes and not has_explained:
                    has_explained = True
                    console.print(f"not serving yet: {status.serving.reason}", markup=False)
                    print_join_command(console, status, settings)
                show(steps(status))
            time.sleep(_POLL_S)
    return None
