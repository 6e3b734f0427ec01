"""Where a node stores its state, caches and models.

The XDG variables move them on every system. With the setting ``storage``, new weights and caches go there, and the
weights that are already in the usual places stay usable. Keys and the names of downloads never go there.
"""

from __future__ import annotations

import hashlib
import os
import re
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from meshmoe.core.durable import RESERVE_FILE
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import at_home, cache_dir, decode_text, is_usable, path_setting, storage_dir, user_dir
from meshmoe.core.system import system
from meshmoe.model.files.local import is_snapshot
from meshmoe.model.files.ollama import ollama_models
from meshmoe.state.settings import default_node_name

MESH_FILE = "mesh.msgpack"
"""The file in a node's state directory that holds the mesh's secret and its members."""

ROSTER_FILE = "members.msgpack"
"""The members that a node knows, including absent ones."""

REFERENCES_FILE = "local-models.msgpack"
"""The copies of local models that have answered at a node (`meshmoe.node.local.references`)."""

REMOVALS_FILE = "removals.msgpack"
"""The models that members have yet to delete (`meshmoe.mesh.switching.removals`)."""

CUSTODY_FILE = "custody.msgpack"
"""The file in the state directory with the node's claims on the experts of its current model."""

CHATS_FILE = "chats.sqlite"
"""The file in the state directory with the chats of the web page (`meshmoe.api.chats`)."""

PAGE_KEYS_FILE = "page-keys"
"""The file in the state directory with the browsers that may open the page (`meshmoe.api.http.owner`)."""

DELETED_CHATS = "deleted-chats"
"""The subdirectory of the state directory with the tags of deleted chats (`meshmoe.state.deleted_chats`)."""

EARLIER_CUSTODY = "custody-earlier"
"""The subdirectory of the state directory for the claims on models that the mesh has switched away from, by digest."""

USERS = ".users"
"""The subdirectory of a model with a lock and a note from each node that has used it."""

MODELS = "models"
"""The subdirectory of the state directory for weights received from peers."""

NAME_FILE = "name"
"""The file in a store of weights from peers that holds the mesh's name for the model."""

KV_FILES = "read"
"""The subdirectory of the state directory for the disk KV cache (`meshmoe.engine.kvcache.disk`)."""

IMAGE_FILES = "pictures"
"""The subdirectory of the state directory for encoded images (`meshmoe.node.serving.vision`)."""


def state_dir(node: str) -> Path:
    """Return ``$XDG_STATE_HOME/meshmoe/NODE``, for a node's key, its mesh's secret and the weights from its peers.

    Raises:
        ConfigError: The user has no home directory.
    """
    try:
        return user_dir("state") / node
    except ConfigError as error:
        raise ConfigError(f"{error}, or choose a directory for the node's key and weights with --state") from None


def state_dirs() -> list[Path]:
    """List the state directories of this user's nodes, except those that only ``--state`` names."""
    found = [] if (chosen := path_setting("state")) is None else [chosen]
    with suppress(ConfigError):  # a user without a home directory
        found += sorted(user_dir("state").glob("*"))
    return [state for state in dict.fromkeys(found) if state.is_dir()]


def state_on_disk_of(path: Path) -> Path | None:
    """Return a state directory whose reserve (`meshmoe.core.durable`) is on the disk of a file, if there is one."""
    with suppress(OSError, ConfigError):
        reserves = (state / RESERVE_FILE for state in state_dirs())
        return next((one.parent for one in reserves if one.exists() and one.stat().st_dev == path.stat().st_dev), None)
    return None


def weight_dirs(state: Path) -> list[Path]:
    """List the directories with a node's `MODELS` and `KV_FILES`. New files go into the first.

    A state directory that the user has chosen holds them itself, even if ``storage`` is set.
    """
    with suppress(ConfigError):  # a user without a home directory
        if (storage := storage_dir()) is not None and state.resolve().parent == user_dir("state").resolve():
            return [storage / "nodes" / state.name, state]
    return [state]


def stores_of(state: Path) -> list[Path]:
    """List a node's stores of weights from peers."""
    return [store for place in weight_dirs(state) for store in sorted((place / MODELS).glob("*"))]


def store_for(state: Path, digest: str) -> Path:
    """Return a node's store for a model's weights from peers: the one that exists, or else the place for a new one."""
    stores = [place / MODELS / digest for place in weight_dirs(state)]
    return next(filter(os.path.exists, stores), stores[0])


def was_member(state: Path) -> bool:
    """Return whether a node with this state directory has joined a secured mesh and has not been expelled."""
    return (state / MESH_FILE).exists()


def state_before_renaming(node: str) -> Path | None:
    """Find this machine's state directory if its host name has changed since it was last in a mesh.

    Several machines may share a home directory, so the state must belong to this machine and be named after its host.
    """
    machine = _machine()
    try:
        home = state_dir(node).parent
        found = [file.parent for file in home.glob("*/owner") if machine and _is_named_after(file, machine)]
    except (ConfigError, OSError):
        return None
    return found[0] if len(found) == 1 and not (home / node).exists() else None


def _is_named_after(owner: Path, machine: str) -> bool:
    first, *rest = owner.read_text(encoding="utf-8", errors="replace").splitlines() or [""]
    host = first.partition(" on ")[2].partition(",")[0]
    return rest == [machine] and was_member(owner.parent) and owner.parent.name == default_node_name(host)


def _machine() -> str:
    """Return a hash of this machine's id, or an empty string. machine-id(5) advises against storing the id itself."""
    machine_id = system.machine_id()
    return hashlib.sha256(b"meshmoe " + machine_id).hexdigest()[:16] if machine_id else ""


ENDING_S = 5.0
"""How long to wait for the lock. A killed process keeps its files open until the kernel has reclaimed its memory."""


@contextmanager
def own_state(state: Path, socket_path: Path) -> Iterator[None]:
    """Lock a state directory for the duration of the block. Waits briefly for a previous owner that is exiting.

    The lock is on a file rather than the directory, so that it also works between machines that share it over NFS.

    Any other process that finds the directory locked is given ``socket_path``.

    Raises:
        ConfigError: A running node holds the lock.
    """
    try:
        system.make_private_directory(state)
        file = (state / "owner").open("a+", encoding="utf-8", errors="replace")
    except OSError:  # an unwritable directory needs no protection, and the node reports the problem itself
        yield
        return
    with file:
        deadline_s = time.monotonic() + ENDING_S
        while True:
            try:
                system.lock(file.fileno(), wait=False)
                break
            except BlockingIOError:
                if time.monotonic() < deadline_s:
                    time.sleep(0.1)
                    continue
                file.seek(0)
                owner = file.readline(500).strip() or "another process"
                raise ConfigError(
                    f"{state} belongs to a node that is already running ({owner}): use that node, or start another "
                    "with its own --name (and --state)"
                ) from None
            except OSError:  # a file system without locks
                break
        with suppress(OSError):  # the note is not essential, and the disk may be full
            owner = f"process {os.getpid()} on {socket.gethostname()}, --socket {socket_path}\n{_machine()}"
            file.truncate(0)
            os.write(file.fileno(), owner.encode())
        yield


def data_dir() -> Path:
    """Return ``$XDG_DATA_HOME/meshmoe``, where downloaded models are stored."""
    return user_dir("data")


def download_dirs() -> list[Path]:
    """List the directories that hold downloaded models. New downloads go into the first."""
    storage = storage_dir()
    return [root / MODELS for root in (storage, data_dir()) if root is not None]


def cache_dirs() -> list[Path]:
    """List the cache directory, and the usual one too if ``storage`` has replaced it."""
    found = [cache_dir()]
    with suppress(ConfigError):  # a user without a home directory
        found.append(user_dir("cache"))
    return list(dict.fromkeys(found))


def is_running(state: Path) -> bool:
    """Return whether a node holds the lock on a state directory."""
    try:
        with (state / "owner").open("r+", encoding="utf-8") as file:
            system.lock(file.fileno(), wait=False)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def settle(state: Path) -> str | None:
    """Fall back to the state directory for caches and temporary files if their usual directories are not writable.

    This changes the environment, because libraries find their own directories by the same variables.

    Returns:
        A message for the user about what is stored elsewhere or not at all. None if nothing had to change.
    """
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        if is_usable(state / "tmp"):
            os.environ["TMPDIR"] = str((state / "tmp").absolute())
    if storage_dir() is not None:
        return None
    try:
        usual = user_dir("cache")
        if is_usable(usual):
            return None
        why = f"{usual.parent} cannot be written"
    except ConfigError:
        why = "this user has no home directory"
    cache = (state / "cache").absolute()
    if is_usable(cache):
        os.environ["XDG_CACHE_HOME"] = str(cache)
        return f"{why}: compiled code and digests of model files are kept in {cache}"
    return f"{why}, nor can {state}: compiled code and digests of model files are rebuilt after each boot"


# -- profiles and topology files that ship with meshmoe ----------------------------------------------------------------


_PACKAGE = Path(__file__).resolve().parents[1]


def read_data_file(kind: str, name: str, flag: str) -> tuple[str, str]:
    """Read a profile or topology file.

    Args:
        kind: ``nodes`` or ``topology``.
        name: A path, or the name of a shipped file without its extension.
        flag: The flag that gave the name, for messages.

    Returns:
        The file's text, and its name for messages.

    Raises:
        ConfigError: The file does not exist or cannot be read.
    """
    path = at_home(name)
    shipped = {stem: shipped_folder(kind) / f"{stem}.toml" for stem in shipped_names(kind)}
    try:
        if name.lower() in shipped and not path.is_file():  # a directory of that name does not hide it
            path = shipped[name.lower()]
        return decode_text(path.read_bytes()), path.name
    except FileNotFoundError:
        known = f"a path, or one of {', '.join(sorted(shipped))}" if shipped else "a path"
        raise ConfigError(f"{flag}: there is no file {name}: give {known}") from None
    except OSError as error:
        raise ConfigError(f"{flag}: cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{flag}: cannot read {path}: {error}") from None


def shipped_names(kind: str) -> list[str]:
    """Return the names of the files of a kind that ship with meshmoe."""
    return [file.stem for file in sorted(shipped_folder(kind).glob("*.toml"))]


def shipped_folder(kind: str) -> Path:
    """Return the directory of shipped files: inside the package in a wheel, and beside it in a checkout."""
    installed = _PACKAGE / "data" / kind
    return installed if installed.is_dir() else _PACKAGE.parent / kind


# -- models ------------------------------------------------------------------------------------------------------------


def is_absent(path: Path) -> bool:
    """Return whether a path is missing, unreachable or an empty directory, as on a drive that is not mounted."""
    try:
        return not path.is_file() and not any(path.iterdir())
    except (OSError, ValueError):
        return True


def model_name(directory: Path) -> str:
    """Return the name under which a model is listed: that of its file, its directory, or its cached repository."""
    if directory.suffix == ".gguf" or directory.is_file():
        from meshmoe.model.gguf.files import gguf_name  # imports torch, which finding a model does not need

        name = gguf_name(directory)
        if name == directory.name and directory.parent.name == "blobs":  # a file of Ollama's without a name in it
            in_ollama = ollama_models([directory.parents[1]])
            return next((one.rpartition("/")[2] for one, blob in in_ollama.items() if blob == directory), name)
        return name
    place = directory.resolve()
    if is_snapshot(place):
        return place.parents[1].name.rsplit("--", 1)[-1]
    return download_name(place)


def download_name(directory: Path) -> str:
    """Return a directory's name. An update that was downloaded beside ``NAME``, as ``NAME+2``, keeps that name."""
    return re.sub(r"(?<=.)\+\d+\Z", "", directory.name) if directory.parent.name == MODELS else directory.name


def name_of_store(store: Path) -> str:
    """Return the mesh's name for a store of weights from peers, and an empty string for any other path."""
    with suppress(OSError, ValueError):
        return (store / NAME_FILE).read_text(encoding="utf-8").strip()
    return ""
