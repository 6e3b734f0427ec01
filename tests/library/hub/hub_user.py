"""A user with models in all four places, and a hub that has three revisions of one."""

from __future__ import annotations

import gc
import hashlib
import json
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest
import trio
from click.testing import CliRunner, Result

from meshmoe.cli.main import cli
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import cache_dir, forget_settings
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.finding import Flags, choose_model
from meshmoe.library.history import read_history
from meshmoe.library.places import find_model, list_copies, needs_download
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.custody.records import CustodyState, decode_state
from meshmoe.model.files import local
from meshmoe.node.arrival import Arrival
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.state.paths import CUSTODY_FILE, data_dir, state_dir
from meshmoe.state.security import Security
from tests.library.hub.hub_support import REPO, Hub
from tests.model.store.stores import small_gguf
from tests.node.support import settings

GGUF = "m-Q4_K_M.gguf"


@pytest.fixture(scope="module")
def published(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Path]]:
    """Three revisions in each format. The last is only ever on another branch."""
    root = tmp_path_factory.mktemp("published")
    content = small_gguf(root / GGUF, "Q4_0", layers=1).read_bytes()
    found: dict[str, list[Path]] = {"gguf": [], "safetensors": []}
    for number in range(3):
        found["gguf"].append(write(root / f"g{number}" / GGUF, content[:-100] + bytes([number]) + content[-99:]).parent)
        shards = {"max_shard_bytes": 600_000} if number == 1 else {}
        found["safetensors"].append(make_tiny_checkpoint("qwen3_moe", root / f"s{number}", seed=number, **shards))
    return found


def write(path: Path, content: bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def weights_of(path: Path) -> frozenset[bytes]:
    files = [path] if path.is_file() else [*path.glob("*.gguf"), *path.glob("*.safetensors")]
    return frozenset(file.read_bytes() for file in files)


class Killed(BaseException):
    pass


class User:
    """Each public method is one thing that a user does, and checks its outcome."""

    def __init__(self, root: Path, hub: Hub, revisions: list[Path], monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        for kind in ("STATE", "CACHE", "CONFIG"):
            monkeypatch.setenv(f"XDG_{kind}_HOME", str(root / f"home-{kind}"))
        monkeypatch.delenv("MESHMOE_SETTINGS")
        monkeypatch.setenv("MESHMOE_SOCKET", str(root / "none.sock"))
        monkeypatch.setenv("OLLAMA_MODELS", str(root / "ollama"))
        self.root = root
        self.hub = hub
        self.rng = Random(seed)
        self.revisions = revisions
        self.names = [REPO, f"{REPO}:Q4_K_M"] if (revisions[0] / GGUF).exists() else [REPO]
        self.roots = [data_dir() / "models"]
        self.mine: dict[Path, bytes] = {}
        """Every file that is not meshmoe's to change."""
        self.edits: set[bytes] = set()
        self.counter = count()
        self.served: tuple[str, Path] | None = None
        self.shared: tuple[str, Path] | None = None
        """The ``--model`` of this machine's node in a mesh of two, and the files that the mesh depends on."""
        self.shared_files: dict[Path, bytes] = {}
        hub.directory = revisions[0]

    def run(self, *words: object) -> Result:
        result = CliRunner().invoke(cli, list(map(str, words)))
        assert result.exit_code in (0, 2, 3), result.output
        assert "Traceback" not in result.output
        return result

    def _directories(self) -> list[Path]:
        places = [*(one for root in self.roots for one in sorted(root.glob("*"))), *sorted(self.root.glob("to-*"))]
        return [place for place in places if any(path.is_file() for path in place.glob("[!.]*"))]

    def _available(self) -> set[bytes]:
        """The weights in Hugging Face's cache, Ollama's store and the downloads that meshmoe can know of."""
        pointed = {system.read_pointer(one) for root in self.roots for one in root.glob("*/*")}
        known = [one for one in self._directories() if one in pointed or one.parent in self.roots]
        downloads = [one for one in known if local.read_record(one)]
        found = {content for one in (*downloads, *self.root.glob("cache/*/snapshots/*")) for content in weights_of(one)}
        return found | {blob.read_bytes() for blob in self.root.glob("ollama/blobs/*")}

    def pull(self, *options: object, name: str = "") -> Result:
        name = name or self.rng.choice(self.names)
        available = self._available()
        self.hub.asked.clear()
        result = self.run("pull", name, *options)
        for file in self.hub.directory.iterdir():
            assert not (file.read_bytes() in available and self.hub.gets(file.name)), f"{file.name} was fetched twice"
        if result.exit_code and "is in the custody" in result.stderr:
            assert self.shared is not None
            assert options or {"to-0", "to-1"} & set(self.shared[1].parts)
        elif result.exit_code:
            assert any(path.name in result.stderr for path in self.mine), result.stderr
        else:
            assert weights_of(find_model(name)) == weights_of(self.hub.directory)
        return result

    def pull_to(self) -> None:
        self.pull("--to", self.root / f"to-{self.rng.randrange(2)}")

    def update(self) -> None:
        self.hub.directory = self.revisions[self.hub.directory == self.revisions[0]]
        self.pull()

    def kill(self) -> None:
        self.hub.directory = self.rng.choice(self.revisions[:2])
        steps = count(self.rng.randrange(12), -1)
        replace = system.replace

        def die_before(source: Path, target: Path) -> None:
            if next(steps) <= 0:
                raise Killed
            replace(source, target)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(system, "replace", die_before)
            CliRunner().invoke(cli, ["pull", self.rng.choice(self.names)])
        for directory in self._directories():
            local.finish_commit(directory)  # as any command does first

    def edit(self, path: Path | None = None) -> None:
        files = [file for one in self._directories() for file in sorted(one.glob("[!.]*"))]
        if not (path or files):
            return
        path = path or self.rng.choice(files)
        if self.shared is not None and path.parent in (self.shared[1], self.shared[1].parent):
            return  # the user would change the mesh's model
        content = path.read_bytes()
        if path.suffix in (".gguf", ".safetensors"):
            content = content[:-200] + bytes([(content[-200] + 1 + next(self.counter)) % 256]) + content[-199:]
        else:
            content += b" "
        if path.stat().st_nlink > 1:  # or the user would change the other models too
            path.unlink()
        self.mine[write(path, content)] = content
        self.edits.add(content)

    def bring_own_copy(self) -> None:
        target = self.root / f"to-{self.rng.randrange(2)}"
        for file in sorted(self.rng.choice(self.revisions[:2]).iterdir()):
            if not (target / file.name).exists() and not local.read_record(target) and self.rng.random() < 0.8:
                self.mine[write(target / file.name, file.read_bytes())] = file.read_bytes()

    def move(self) -> None:
        source = self.roots[0]
        if len(self.roots) > 1 or not source.exists():
            return
        assert self.run("settings", "set", "storage", self.root / "big").exit_code == 0
        before = [needs_download(name) for name in self.names]
        target = self.root / "big/meshmoe/models"
        shutil.copytree(source, target, symlinks=True)
        shutil.rmtree(source)
        self.roots.append(target)
        moved = {path: target / path.relative_to(source) for path in self.mine if path.is_relative_to(source)}
        self.mine = {moved.get(path, path): content for path, content in self.mine.items()}
        if self.shared is not None and self.shared[1].is_relative_to(source):
            self._share(self.shared[0], target / self.shared[1].relative_to(source))
        assert [needs_download(name) for name in self.names] == before

    def remove(self) -> Result:
        return self.run("rm", self.rng.choice(self.names))

    def remove_any(self) -> None:
        """Try to delete any download, including a revision that an update has left."""
        gc.collect()  # a stopped node holds no locks
        if directories := self._directories():
            self.run("rm", self.rng.choice(directories))

    def clean(self) -> None:
        assert self.run("disk", "--clean").exit_code == 0

    def hf_download(self, branch: str = "") -> Path:
        branch = branch or self.rng.choice(["main", "step1000"])
        source = self.hub.directory if branch == "main" else self.revisions[2]
        folder = self.root / "cache" / f"models--{REPO.replace('/', '--')}"
        snapshot = folder / "snapshots" / (str(self.revisions.index(source)) * 40)
        for file in source.iterdir():
            self.mine[write(snapshot / file.name, file.read_bytes())] = file.read_bytes()
        write(folder / "refs" / branch, snapshot.name.encode())
        return snapshot

    def ollama_pull(self) -> None:
        for file in self.hub.directory.glob("*.gguf"):
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            self.mine[write(self.root / f"ollama/blobs/sha256-{digest}", file.read_bytes())] = file.read_bytes()
            layers = [{"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{digest}"}]
            write(self.root / "ollama/manifests/ollama.com/library/m/latest", json.dumps({"layers": layers}).encode())

    def join(self) -> None:
        name = self.rng.choice(self.names)
        if not needs_download(name):
            with suppress(CheckpointError):
                self._start(find_model(name))

    def restart(self) -> None:
        if self.served is None:
            return
        path = self.served[1]
        moved = self.roots[-1] / path.relative_to(self.roots[0]) if path.is_relative_to(self.roots[0]) else path
        try:
            self._start(None)
        except CheckpointError as error:
            is_there = moved.is_dir() and local.read_record(moved)
            assert not is_there or "cannot be used" in str(error), error

    def _start(self, model: Path | None) -> None:
        """Do what a lone node does until it has its model."""
        source = self._open("a", model, self.served and self.served[0], has_company=False)
        self.served = source.manifest.model_digest, source.path
        self._require_main_branch(self.served[1])

    def _open(self, name: str, model: Path | None, last: str | None, *, has_company: bool) -> ModelSource:
        async def start() -> ModelSource:
            node = settings(self.root, name, model, 1.0, state_dir=state_dir(name), cache_dir=cache_dir())
            switcher = SwitchDriver(node)
            arrival = Arrival(node, switcher)
            await arrival.open_first_model(last, lambda *_: None, is_member=True, has_company=has_company)
            await switcher.files.remember(arrival.own)
            await switcher.files.save()
            return arrival.own

        state_dir(name).mkdir(parents=True, exist_ok=True)
        if not has_company:
            security = Security(NodeId(name), state_dir(name))
            security.begin()
            security.write()
        return trio.run(start)

    def start_mesh(self) -> None:
        """Serve a download on a second node of this machine, whose mesh has another member. Both are then stopped."""
        name = self.rng.choice(self.names)
        if self.shared is not None or needs_download(name) or not local.is_download(path := find_model(name)):
            return
        with suppress(CheckpointError):  # the user has damaged it
            source = self._start_in_mesh(path, has_company=False)
            security = Security(NodeId("desk"), state_dir("desk"))
            security.begin().admit_without_token(NodeId("attic"), b"k" * 32, 1)
            security.write()
            (state_dir("desk") / CUSTODY_FILE).write_bytes(
                CustodyState(source.manifest.model_digest, "desk", 1).encode()
            )
            self._share(name, path)

    def _share(self, name: str, path: Path) -> None:
        self.shared = name, path
        self.shared_files = {file: file.read_bytes() for file in ([path] if path.is_file() else path.glob("[!.]*"))}

    def restart_mesh(self) -> None:
        """Start the mesh's node again, with and without its ``--model``. It must bring the model that the mesh has."""
        if self.shared is None:
            return
        state = state_dir("desk")
        flags = Flags(self.shared[0], None, is_on_disk=False, is_returning=True)
        named = choose_model(flags, read_history(state), list_copies(state)).model
        for model in (None, find_model(named)):
            source = self._start_in_mesh(model, has_company=True)
            assert source.manifest.model_digest == decode_state((state / CUSTODY_FILE).read_bytes()).model_digest

    def _start_in_mesh(self, model: Path | None, *, has_company: bool) -> ModelSource:
        custody = state_dir("desk") / CUSTODY_FILE
        last = decode_state(custody.read_bytes()).model_digest if has_company else None
        return self._open("desk", model, last, has_company=has_company)

    def _require_main_branch(self, path: Path) -> None:
        weights = weights_of(path)
        assert weights
        assert any(weights - self.edits <= weights_of(revision) for revision in self.revisions[:2]), path

    def check(self) -> None:
        for path, content in (self.mine | self.shared_files).items():
            assert path.read_bytes() == content, path
        for name in self.names:
            if not needs_download(name):
                self._require_main_branch(find_model(name))


@pytest.fixture
def user(tmp_path: Path, hub: Hub, published, monkeypatch: pytest.MonkeyPatch):
    def make(kind: str, seed: int = 0) -> User:
        return User(tmp_path.resolve(), hub, published[kind], monkeypatch, seed)

    yield make
    forget_settings()
