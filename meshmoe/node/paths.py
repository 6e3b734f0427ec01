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
from urllib.parse import quote, unquote

from meshmoe.core.errors import CheckpointError, ConfigError, MeshmoeError
from meshmoe.core.files import PACKED as PACKED
from meshmoe.core.files import at_home, decode_text, is_usable, path_setting, storage_dir, user_dir
from meshmoe.core.files import cache_dir as cache_dir
from meshmoe.core.system import system
from meshmoe.model.hub import local
from meshmoe.model.hub.local import is_unfinished as is_unfinished
from meshmoe.model.hub.names import AmbiguousModelError, HubName, parse_hub_name, stem_of
from meshmoe.model.hub.ollama import ollama_models
from meshmoe.node.settings import default_node_name

MESH_FILE = "mesh.msgpack"
"""The file in a node's state directory that holds the mesh's secret and its members."""

CUSTODY_FILE = "custody.msgpack"
"""The file in the state directory with the node's claims on the experts of its current model."""

EARLIER_CUSTODY = "custody-earlier"
"""The subdirectory of the state directory for the claims on models that the mesh has switched away from, by digest."""

MODELS = "models"
"""The subdirectory of the state directory for weights received from peers."""

NAME_FILE = "name"
"""The file in a store of weights from peers that holds the mesh's name for the model."""

KV_FILES = "read"
"""The subdirectory of the state directory for the disk KV cache (`meshmoe.engine.kvcache.disk`)."""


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


def downloads_elsewhere() -> list[Path]:
    """List the directories that models were downloaded into with ``--to``, or with an earlier ``storage``."""
    owners = [path for path in (data_dir() / MODELS).glob("*") if local.origin_of(path) is None]
    places = {system.read_pointer(link) for owner in owners for link in owner.glob("*")}
    usual = [root.resolve() for root in download_dirs()]
    return sorted(place for place in places if place is not None and place.is_dir() and place.parent not in usual)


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


# -- models by name ----------------------------------------------------------------------------------------------------


_CACHED = "models--"
"""The prefix of folders in the hub's cache, as in ``models--Qwen--Qwen3-30B-A3B/snapshots/COMMIT``."""


def repository_of(named: str) -> str:
    """Convert a hub URL to the form ``owner/name[:tag][@revision]``. Any other text is only stripped."""
    return str(parse_hub_name(named) or named.strip())


def find_model(named: str) -> Path:
    """Resolve ``--model`` to a path on this machine.

    The argument is tried as a path, as ``DIRECTORY:TAG``, as the name or URL of a downloaded model, and as that of a
    model in the hub's cache, in this order. A complete model is preferred to a partial download.

    Raises:
        CheckpointError: The name is ambiguous, no such model is on this machine, or the path is not valid UTF-8.
    """
    if "\N{REPLACEMENT CHARACTER}" in os.fsencode(named).decode("utf-8", "replace"):
        raise CheckpointError(
            f"{ascii(os.fsencode(named))[1:]} is not UTF-8 text, as the path of a model must be: rename it"
        )
    if (on_disk := _split_path(named)) is not None:
        return _model_at(*on_disk)
    name = parse_hub_name(named)
    if name is None:
        return at_home(named)  # opening it reports what is missing
    if (found := _complete_model(name)) is not None:
        return found
    begun = [] if name.tag else local.snapshots(_cache_folder(name), name.revision)
    if (fetched := _linked(name)) is not None and is_unfinished(fetched):
        begun.insert(0, fetched)
    if not begun:
        raise CheckpointError(
            f"there is no directory {named}, and no such model was fetched: `meshmoe model fetch {named}` gets it"
        )
    return begun[0]


def _split_path(named: str) -> tuple[Path, str] | None:
    """Split ``PATH`` or ``DIRECTORY:TAG`` into path and tag. Returns None if the path does not exist."""
    directory, _, tag = named.rpartition(":")
    with suppress(OSError):  # a URL may be longer than a file name can be
        if at_home(named).exists():
            return at_home(named), ""
        if directory and tag and not tag.startswith(("/", "\\")) and at_home(directory).is_dir():
            return at_home(directory), tag
    return None


def _model_at(path: Path, tag: str) -> Path:
    """Select the model at a path, which may be a folder of the hub's cache."""
    local.finish_commit(path)
    snapshots = [] if (path / "config.json").exists() else local.snapshots(path)
    if snapshots and (found := local.cached_model(path, HubName(str(path), tag))) is not None:
        return found
    place = snapshots[0] if snapshots else path
    return local.gguf_in(place, tag, str(path)) if tag else place


def _complete_model(name: HubName) -> Path | None:
    fetched = _linked(name)
    found = None if fetched is None else local.fetched_model(fetched, name)
    return found or local.cached_model(_cache_folder(name), name)


def _cache_folder(name: HubName) -> Path:
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE) / (_CACHED + name.repository.replace("/", "--"))


def needs_download(named: str) -> bool:
    """Return whether ``--model`` names a model on the hub that is not complete on this machine.

    Raises:
        CheckpointError: The name fits several models on this machine.
    """
    name = parse_hub_name(named) if _split_path(named) is None else None
    if name is None:
        return False
    try:
        return _complete_model(name) is None
    except AmbiguousModelError:
        from huggingface_hub import constants

        if name.tag or constants.is_offline_mode():
            raise
        return True  # the hub may have the default quantization, which is not among those in the cache


def place_for(named: str) -> Path:
    """Return the directory for a model from the hub: the one that it is already in, or one that no other model uses."""
    models = download_dirs()[0]
    name = _hub_name(named)
    if (fetched := _linked(name)) is not None:
        return fetched
    owner, _, short = name.repository.rpartition("/")
    words = [stem_of(name.tag)] if name.tag.lower().endswith(".gguf") else [short, name.tag]
    plain = re.sub(r"[^\w.-]+", "-", "-".join(filter(None, [*words, name.revision])))
    taken = set(map(system.read_pointer, (data_dir() / MODELS).glob("*/*")))
    for place in (models / plain, models / f"{owner}-{plain}"):
        origin = local.origin_of(place)
        if place.resolve() not in taken and (origin is None or origin.repository == name.repository):
            return place
    return models / f"{owner}-{plain}-{hashlib.sha256(str(name).encode()).hexdigest()[:8]}"


def require_mounted(named: str) -> None:
    """Refuse to download a model again that was fetched to a drive which does not seem to be mounted now.

    That is so if its directory is an empty mount point, or if the directory above it is missing or empty.

    Raises:
        CheckpointError: The model's name leads to such a place.
    """
    place = system.read_pointer(_link(_hub_name(named)))
    if place is None or any(place.is_relative_to(root.resolve()) for root in download_dirs()):
        return
    if is_absent(place if place.exists() else place.parent):
        raise CheckpointError(
            f"{named} was fetched to {place}, which is missing: mount its drive, or download it again with "
            f"`meshmoe model fetch {named}`"
        )


def is_absent(path: Path) -> bool:
    """Return whether a path is missing, unreachable or an empty directory, as on a drive that is not mounted."""
    try:
        return not path.is_file() and not any(path.iterdir())
    except (OSError, ValueError):
        return True


def fetched_into(directory: Path, named: str) -> Path | None:
    """Return the complete model that was downloaded into a directory under a name, or None."""
    return local.fetched_model(directory, _hub_name(named))


def own_pointer(named: str, directory: Path) -> Path | None:
    """Return the pointer from a model's name to a directory, if that is a directory which meshmoe has chosen."""
    name = _hub_name(named)
    is_chosen_by_us = directory.resolve().parent in map(Path.resolve, download_dirs())
    return _link(name) if is_chosen_by_us and _linked(name) == directory.resolve() else None


def remember(named: str, directory: Path) -> None:
    """Let `find_model` find a downloaded model by its name. Does nothing if the data directory is not writable."""
    with suppress(OSError, ConfigError):
        link = _link(_hub_name(named))
        link.parent.mkdir(parents=True, exist_ok=True)
        system.write_pointer(link, directory)


def fetched_models(models: Path) -> dict[str, Path]:
    """Return the complete models that were downloaded, by name, given the directory that `remember` writes to."""
    found = {}
    with suppress(OSError):
        for link in sorted(models.glob("*/*")):
            with suppress(OSError, CheckpointError):
                name = parse_hub_name(f"{link.parent.name}/{unquote(link.name)}")
                directory = system.read_pointer(link) if name is not None else None
                if name and directory and directory.is_dir() and (model := local.fetched_model(directory, name)):
                    found[str(name)] = model
    for name, directory in _stored_downloads():
        with suppress(OSError, CheckpointError):
            if str(name) not in found and (model := local.fetched_model(directory, name)):
                found[str(name)] = model
    return found


def _stored_downloads() -> list[tuple[HubName, Path]]:
    """List the downloads in ``storage`` by their own records, because the user may have moved them there."""
    with suppress(OSError, MeshmoeError):  # its drive may be gone while a node runs
        if (storage := storage_dir()) is not None:
            directories = sorted((storage / MODELS).resolve().glob("*"))
            return [(_hub_name(name), one) for one in directories if one.is_dir() for name in local.read_record(one)]
    return []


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
    if place.parent.name == "snapshots" and place.parents[1].name.startswith(_CACHED):
        return place.parents[1].name.rsplit("--", 1)[-1]
    return place.name


def name_of_store(store: Path) -> str:
    """Return the mesh's name for a store of weights from peers, and an empty string for any other path."""
    with suppress(OSError, ValueError):
        return (store / NAME_FILE).read_text(encoding="utf-8").strip()
    return ""


def _hub_name(named: str) -> HubName:
    return parse_hub_name(named) or HubName(named)


def _linked(name: HubName) -> Path | None:
    """Return the directory that a model was downloaded into, if it still exists."""
    place = system.read_pointer(_link(name)) or _link(name).resolve()
    if place.exists():
        return place
    for stored, directory in _stored_downloads():
        if str(stored).lower() == str(name).lower():
            return directory
    moved = data_dir() / MODELS / place.name  # pointers are absolute, and the data directory may have been moved
    if place.parent.name != MODELS or (origin := local.origin_of(moved)) is None:
        return None
    return moved if origin.repository == name.repository else None


def _link(name: HubName) -> Path:
    """Return the pointer, a symbolic link where there are such, from a model's name to its directory."""
    owner, _, rest = str(name).partition("/")
    link = data_dir() / MODELS / owner / system.file_name(quote(rest, safe=":@"))
    # The hub ignores letter case, so another spelling must not become a second download.
    spellings = (one for one in link.parent.parent.glob("*/*") if str(one).lower() == str(link).lower())
    return link if os.path.lexists(link) else next(spellings, link)
