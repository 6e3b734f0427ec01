"""Where a node keeps what outlives it, by the XDG base directory specification."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from meshmoe.core.errors import CheckpointError, ConfigError
from meshmoe.core.files import PACKED, at_home, base_dir, cache_dir, decode_text, is_usable
from meshmoe.node.settings import default_node_name

__all__ = [
    "MESH_FILE",
    "PACKED",
    "cache_dir",
    "data_dir",
    "own_state",
    "settle",
    "state_before_renaming",
    "state_dir",
    "was_member",
]

MESH_FILE = "mesh.msgpack"
"""The secret and the members of a node's mesh, in its state directory."""

MODELS = "models"
"""Stores of models that a node has got from peers, in the same place."""

KV_FILES = "read"
"""What has been read (`meshmoe.engine.kvcache.disk`), in the same place."""


def state_dir(node: str) -> Path:
    """What one node must not lose: weights fetched from peers; ``$XDG_STATE_HOME/meshmoe/NODE``.

    Raises:
        ConfigError: This user has no place for it.
    """
    try:
        return base_dir("XDG_STATE_HOME", ".local/state") / "meshmoe" / node
    except ConfigError as error:
        raise ConfigError(f"{error}, or say with --state where the node may keep its key and weights") from None


def was_member(state: Path) -> bool:
    """Whether a node with this state directory has belonged to a secured mesh, and has not been expelled from it."""
    return (state / MESH_FILE).exists()


def state_before_renaming(node: str) -> Path | None:
    """Where this box has its state if it got another host name since it was last in a mesh.

    Homes may be shared by several boxes, so it must have been this one, and have been named after it.

    Args:
        node: What the box is called now.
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
    """Tells this box from others; empty if it has no id. The id itself is not for files, says machine-id(5)."""
    with suppress(OSError):
        if machine_id := Path("/etc/machine-id").read_bytes().strip():
            return hashlib.sha256(b"meshmoe " + machine_id).hexdigest()[:16]
    return ""


ENDING_S = 5.0
"""A process that was killed keeps its files open until the kernel has taken its memory back."""


@contextmanager
def own_state(state: Path, socket_path: Path) -> Iterator[None]:
    """Keep a state directory to this process for as long as the block lasts; blocks while another one ends.

    The lock is on a file, not on the directory: so it holds between boxes, too, that share the directory by NFS.

    Args:
        state: The node's state directory.
        socket_path: Where this node is asked, to tell whoever else comes.

    Raises:
        ConfigError: A living node has it.
    """
    try:
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = (state / "owner").open("a+", encoding="utf-8", errors="replace")
    except OSError:  # who cannot write there has nothing to lose there, and the node itself says what it lacks
        yield
        return
    with file:
        deadline_s = time.monotonic() + ENDING_S
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() < deadline_s:
                    time.sleep(0.1)
                    continue
                file.seek(0)
                owner = file.readline(500).strip() or "another process"
                raise ConfigError(
                    f"{state} belongs to a node that runs already ({owner}): ask that one, or start another one with a "
                    "--name (and --state) of its own"
                ) from None
            except OSError:  # a file system without locks
                break
        with suppress(OSError):  # a full disk, say: it is only for people
            owner = f"process {os.getpid()} on {socket.gethostname()}, --socket {socket_path}\n{_machine()}"
            file.truncate(0)
            os.write(file.fileno(), owner.encode())
        yield


def data_dir() -> Path:
    """Models that the user has fetched; ``$XDG_DATA_HOME/meshmoe``."""
    return base_dir("XDG_DATA_HOME", ".local/share") / "meshmoe"


def settle(state: Path) -> str | None:
    """Let a node do with its state directory alone, where caches or temporary files cannot be written.

    Libraries look for their own places by the same variables, so it is the environment that is changed.

    Args:
        state: The node's state directory.

    Returns:
        What is kept elsewhere, or not at all, as a line for people; None where all is as usual.
    """
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        if is_usable(state / "tmp"):
            os.environ["TMPDIR"] = str((state / "tmp").absolute())
    try:
        usual = base_dir("XDG_CACHE_HOME", ".cache")
        if is_usable(usual / "meshmoe"):
            return None
        why = f"{usual} cannot be written"
    except ConfigError:
        why = "this user has no home directory"
    cache = (state / "cache").absolute()
    if is_usable(cache):
        os.environ["XDG_CACHE_HOME"] = str(cache)
        return f"{why}: compiled code and digests of model files are kept in {cache}"
    return f"{why}, nor can {state}: compiled code and digests of model files are made anew after each boot"


# -- profiles and topology files that ship with meshmoe ----------------------------------------------------------------


_PACKAGE = Path(__file__).resolve().parents[1]


def read_data_file(kind: str, name: str, flag: str) -> tuple[str, str]:
    """Read a profile or topology file.

    Args:
        kind: ``nodes`` or ``topology``.
        name: A path, or the name of a shipped file without its ending.
        flag: What named it, for messages.

    Returns:
        Its text, and its name for messages.

    Raises:
        ConfigError: There is none, or it cannot be read.
    """
    path = at_home(name)
    shipped = {file.stem: file for file in _shipped(kind)}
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
    """Names of the files of a kind that ship with meshmoe."""
    return [file.stem for file in _shipped(kind)]


def shipped_folder(kind: str) -> Path:
    """Beside the package in a checkout, inside it where it was installed from a wheel."""
    installed = _PACKAGE / "data" / kind
    return installed if installed.is_dir() else _PACKAGE.parent / kind


def _shipped(kind: str) -> list[Path]:
    return sorted(shipped_folder(kind).glob("*.toml"))


# -- models, by the names that people know them by ---------------------------------------------------------------------


_HUB_NAME = re.compile(r"(\w[\w.-]*/[\w.-]+)(?::([\w.-]+))?")
_PAGE = re.compile(r"(?:https?://[^/]+/|(?:huggingface\.co|hf\.co)/)([^/]+/[^/?#]+)(?:[/?#].*)?")
_CACHED = "models--"
"""How the hub's own cache begins the names of its folders: ``models--Qwen--Qwen3-30B-A3B/snapshots/COMMIT``."""


def repository_of(named: str) -> str:
    """The name of a model on the hub, also where its page's address was copied."""
    page = _PAGE.fullmatch(named.strip())
    return page[1] if page is not None else named.strip()


def find_model(named: str) -> Path:
    """What ``--model`` means: a directory, a folder of the hub's cache, or a model of the hub that was fetched.

    Raises:
        CheckpointError: It has the form of a hub's name, and no such model is here; or it is a path that is no text.
    """
    if "\N{REPLACEMENT CHARACTER}" in os.fsencode(named).decode("utf-8", "replace"):
        raise CheckpointError(
            f"{ascii(os.fsencode(named))[1:]} is not UTF-8 text, as the path of a model must be: rename it"
        )
    path = at_home(named)
    if path.exists():
        return _snapshot(path) or path
    match = _HUB_NAME.fullmatch(named)
    if match is None:
        return path  # whoever opens it says what it lacks
    fetched = _link(named)
    if fetched.exists():
        return fetched.resolve()
    from huggingface_hub import constants

    cached = _snapshot(Path(constants.HF_HUB_CACHE) / (_CACHED + match[1].replace("/", "--")))
    if cached is not None and match[2] is not None:
        cached = next(iter(sorted(cached.rglob(f"*{match[2]}*.gguf"))), None)
    if cached is None:
        raise CheckpointError(
            f"there is no directory {named}, and no such model was fetched: `meshmoe model fetch {named}` gets it"
        )
    return cached


def is_unfinished(directory: Path) -> bool:
    """Whether weights of a model are still to be fetched into its directory."""
    if any(directory.glob("manifest.msgpack")):
        return False  # with a part of the experts; others bring the rest
    index = directory / "model.safetensors.index.json"
    if any(directory.glob(".*.part")) or not any(any(directory.glob(f"*.{kind}")) for kind in ("safetensors", "gguf")):
        return True
    if not index.is_file():
        return False
    try:
        return not all(
            (directory / name).exists() for name in set(json.loads(index.read_bytes())["weight_map"].values())
        )
    except (ValueError, KeyError, AttributeError, TypeError):
        return False  # damaged: whoever opens it says how


def needs_download(named: str) -> bool:
    """Whether ``--model`` is the name of a model on a hub that is not here yet, or not whole."""
    if _HUB_NAME.fullmatch(named) is None or Path(named).exists():
        return False
    try:
        here = find_model(named)
    except CheckpointError:
        return True
    return here.is_dir() and is_unfinished(here)


def place_for(named: str) -> Path:
    """Where `meshmoe model fetch` puts a model of the hub: where it is already, else a directory of its own."""
    models, link = data_dir() / "models", _link(named)
    if link.exists():
        return link.resolve()
    name = link.name
    taken = {other.resolve() for other in models.glob(f"*/{name}") if other.is_symlink()}
    place = models / name.replace(":", "-")
    return place if place not in taken else models / re.sub("[/:]", "-", named)


def remember(named: str, directory: Path) -> None:
    """Have `find_model` find a model of the hub by its name, where this user's data can be written."""
    link = _link(named)
    with suppress(OSError, ConfigError):
        if link.is_symlink():
            link.unlink()
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(directory.resolve())


def model_name(directory: Path) -> str:
    """The name under which a checkpoint is listed: its file's, directory's, or repository's in the hub's cache."""
    if directory.suffix == ".gguf" or directory.is_file():
        from meshmoe.model.gguf.files import gguf_name  # needs torch, which finding a model does not

        return gguf_name(directory)
    place = directory.resolve()
    if place.parent.name == "snapshots" and place.parents[1].name.startswith(_CACHED):
        return place.parents[1].name.rsplit("--", 1)[-1]
    return place.name


def _link(named: str) -> Path:
    return data_dir() / "models" / named


def _snapshot(folder: Path) -> Path | None:
    """The files of the main branch in a folder of the hub's cache, else the latest that there are; None for others."""
    found = [path for path in folder.glob("snapshots/*") if path.is_dir()]
    if (folder / "config.json").exists() or not found:
        return None
    try:
        main = folder / "snapshots" / (folder / "refs" / "main").read_text().strip()
    except OSError:
        main = folder
    return main if main in found else max(found, key=lambda path: path.stat().st_mtime)
