"""Real nodes share a model from a local hub, and each downloads only its part."""

from __future__ import annotations

import gc
import shutil
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.library.hub.parts import HubParts
from meshmoe.library.hub.staging import Staging
from meshmoe.mesh import availability
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store import expert_store, incoming, partial
from meshmoe.native import packed_cache
from meshmoe.node.node import Node
from meshmoe.node.switch import downloading
from tests.library.hub.hub_in_process import in_this_process
from tests.library.hub.hub_support import COMMIT, REPO, Hub, open_hub
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.support import GREEDY, READY_TIMEOUT_S, TestMesh, open_test_mesh, written, written_alone

pytestmark = pytest.mark.slow

PROMPT = (5, 90, 17, 44, 201, 8)
NAME = "Tiny-Q4_0"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return small_gguf(tmp_path_factory.mktemp("hub") / f"{NAME}.gguf", "Q4_0", layers=4, experts=24)


@pytest.fixture
def hub(model: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    monkeypatch.setattr(gc, "unfreeze", lambda: None)  # These nodes freeze nothing.
    # Like a real model, it begins with the shares.
    monkeypatch.setattr("meshmoe.node.worker.are_experts_large", lambda *_: True)
    monkeypatch.setattr(downloading, "BATCH_BYTES", 1 << 20)
    with open_hub(model.parent) as made:
        in_this_process(made, monkeypatch)
        yield made


class Disks:
    """Gives each node's weights a disk of some size, and records how much of that they have taken."""

    def __init__(self, root: Path, size_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.peak_bytes = Counter[str]()
        self._root = root
        self._size_bytes = size_bytes
        self._real = shutil.disk_usage
        monkeypatch.setattr(shutil, "disk_usage", self.usage)
        monkeypatch.setattr(incoming, "disk_usage", self.usage)
        for module in (partial, expert_store, downloading):  # That reserve is almost as large as one of these disks.
            monkeypatch.setattr(module, "SPARE_BYTES", 256 << 10)

    def usage(self, path: Path):
        real = self._real(path)
        node = next(iter(Path(path).relative_to(self._root).parts), "") if Path(path).is_relative_to(self._root) else ""
        if node in ("", "cache"):
            return real
        used_bytes = 0
        for file in (self._root / node / "models").rglob("*"):
            with suppress(FileNotFoundError):
                used_bytes += min(file.stat().st_size, 512 * file.stat().st_blocks) if file.is_file() else 0
        self.peak_bytes[node] = max(self.peak_bytes[node], used_bytes)
        return real._replace(total=self._size_bytes, free=self._size_bytes - used_bytes)


async def until(condition) -> None:
    with trio.fail_after(READY_TIMEOUT_S):
        while not condition():
            await trio.sleep(0.05)


async def start(mesh: TestMesh, names: str, share: float, **changes) -> list[Node]:
    nodes = [await mesh.add(name, None, share, no_model=True, **changes) for name in names]
    await until(lambda: all(len(node.switcher.machine.peers) == len(nodes) - 1 for node in nodes))
    return nodes


async def all_serve(nodes: list[Node], model: Path) -> None:
    def serves(node: Node) -> bool:
        if node.worker is None or len(node.network.membership.present()) != len(nodes) - 1:
            return False
        return node.status().serving.ready and not node.worker.coverage.lacking()

    await until(lambda: all(map(serves, nodes)))
    (expected,) = await written_alone(model, [PROMPT], [GREEDY])
    for node in nodes:
        assert await written(node, PROMPT, GREEDY) == expected


def expert_bytes(model: Path) -> int:
    return Checkpoint.open(model).manifest().expert_bytes_total


@pytest.mark.parametrize("lost", "abcd")
def test_four_nodes_with_small_disks_share_a_model_and_lose_any_one(tmp_path, model, hub, monkeypatch, lost) -> None:
    monkeypatch.setattr(availability, "CRASH_WAIT_S", 2.0)
    if lost in "bd":
        map_small_experts(monkeypatch)
        monkeypatch.setattr(packed_cache, "_FREE_BYTES_MIN", 10 << 30)  # Spare experts give way to this reserve.
    half_bytes = model.stat().st_size // 2
    disks = Disks(tmp_path, half_bytes - 1, monkeypatch)
    whole = Checkpoint.open(model)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            nodes = await start(mesh, "abcd", 0.37)
            assert await nodes[0].shared.commands.use(REPO) == (REPO, True)
            await all_serve(nodes, model)
            assert {node.model_source.manifest for node in nodes} == {whole.manifest()}
            assert {node.model_source.origin for node in nodes} == {f"{REPO}@{COMMIT}"}
            assert hub.sent_bytes - whole.trunk_bytes <= 1.2 * expert_bytes(model)
            await mesh.remove(nodes.pop("abcd".index(lost)))
            shutil.rmtree(tmp_path / lost)
            await all_serve(nodes, model)
            assert hub.sent_bytes - whole.trunk_bytes <= 1.7 * expert_bytes(model)

    trio.run(main)
    assert len(disks.peak_bytes) == 4
    assert max(disks.peak_bytes.values()) < half_bytes


def test_disks_that_are_too_small_are_refused_before_the_download(tmp_path, model, hub, monkeypatch) -> None:
    Disks(tmp_path, model.stat().st_size // 2, monkeypatch)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a, _ = await start(mesh, "ab", 1.0)
            with pytest.raises(MeshmoeError, match=r"cannot share org/tiny-moe: the nodes' disks lack \d.* free some"):
                await a.shared.commands.use(REPO)

    trio.run(main)
    assert hub.sent_bytes < 100_000


def test_the_others_take_the_part_of_a_node_that_stops(tmp_path, model, hub, monkeypatch) -> None:
    put = Staging.put_experts
    token = []

    def put_until_stopped(staging: Staging, layer: int, units) -> None:
        if (tmp_path / "c") in staging._store.parents and staging.digests:
            trio.from_thread.run_sync(token[0].stop)
        put(staging, layer, units)

    monkeypatch.setattr(Staging, "put_experts", put_until_stopped)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a, b, c = await start(mesh, "abc", 0.6)
            token.append(c)
            await b.shared.commands.use(REPO)
            assert c.is_stopping
            await all_serve([a, b], model)

    trio.run(main)


def test_a_download_that_fails_is_resumed_and_shows_its_progress(tmp_path, model, hub, monkeypatch) -> None:
    read = HubParts.read_experts
    batches = []
    is_down = True
    may_read = threading.Event()

    def read_some(parts: HubParts, layer: int, indices) -> list[memoryview]:
        batches.append(layer)
        if len(batches) > 6 and is_down:
            raise CheckpointError("the hub is down")
        assert is_down or may_read.wait(READY_TIMEOUT_S)
        return read(parts, layer, indices)

    monkeypatch.setattr(HubParts, "read_experts", read_some)

    async def main() -> None:
        nonlocal is_down
        async with open_test_mesh(tmp_path) as mesh:
            nodes = await start(mesh, "ab", 0.6)
            with pytest.raises(MeshmoeError, match=r"cannot share org/tiny-moe: on ., the hub is down"):
                await nodes[0].shared.commands.use(REPO)
            is_down = False
            async with trio.open_nursery() as nursery:
                nursery.start_soon(nodes[0].shared.commands.use, REPO)
                await until(lambda: (one := nodes[1].shared.commands.status().progress) is not None and one.done_bytes)
                status = nodes[1].shared.commands.status()
                assert status.is_download
                assert status.total_bytes > 0.9 * model.stat().st_size, "a total counts the parts of all nodes"
                assert status.progress.slowest in ("a", "b")
                may_read.set()
            await all_serve(nodes, model)

    trio.run(main)
    # Batches that are under way at the failure are lost. Losing all six would make it 1.5 times the model.
    assert hub.sent_bytes < 1.35 * model.stat().st_size


def test_other_weights_from_one_nodes_hub_are_refused_and_deleted(tmp_path, model, hub, monkeypatch) -> None:
    read = HubParts.read_experts

    def read_from_other_hub(parts: HubParts, layer: int, indices) -> list[memoryview]:
        units = read(parts, layer, indices)
        return [memoryview(bytes(len(unit))) for unit in units] if (tmp_path / "b") in parts._work.parents else units

    monkeypatch.setattr(HubParts, "read_experts", read_from_other_hub)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a, b = await start(mesh, "ab", 0.6)
            with pytest.raises(MeshmoeError, match=r"Tiny-Q4_0\.gguf arrived damaged and was deleted"):
                await a.shared.commands.use(REPO)
            await until(lambda: not list(tmp_path.glob("?/models/*/.hub-*/experts-*")))
            assert not list(tmp_path.glob("?/models/*/manifest.msgpack"))
            monkeypatch.setattr(HubParts, "read_experts", read)
            await a.shared.commands.use(REPO)
            await all_serve([a, b], model)

    trio.run(main)


@pytest.mark.parametrize(("silent", "method"), [("b", "read_experts"), ("a", "read_experts"), ("a", "read_trunk")])
def test_another_node_takes_over_from_one_whose_hub_is_silent(
    tmp_path, model, hub, monkeypatch, silent, method
) -> None:
    read = getattr(HubParts, method)

    def read_unless_silent(parts: HubParts, *arguments):
        if (tmp_path / silent) in parts._work.parents:
            hub.released.wait(READY_TIMEOUT_S)
        return read(parts, *arguments)

    monkeypatch.setattr(HubParts, method, read_unless_silent)
    monkeypatch.setattr(downloading, "STALL_S", 2.0)

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            nodes = await start(mesh, "ab", 0.6)
            await nodes[0].shared.commands.use(REPO)
            await all_serve(nodes, model)

    trio.run(main)


def test_shared_models_take_turns_during_a_download(tmp_path, model, hub, monkeypatch, tiny) -> None:
    read = HubParts.read_experts
    monkeypatch.setattr(HubParts, "read_experts", lambda *arguments: hub.released.wait() and read(*arguments))

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a, b = await start(mesh, "ab", 0.6)
            names = [(await a.shared.commands.use(tiny(family)))[0] for family in ("qwen3_moe", "mixtral")]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(a.shared.commands.use, REPO)
                await until(lambda: b.shared.downloads.machine.pending)
                for name in names:
                    async with b.models.use(await b.models.select(name)):
                        assert b.model_source.name == name
                    assert b.shared.commands.status().is_download
                hub.released.set()
            await all_serve([a, b], model)

    trio.run(main)


def test_a_waiting_model_downloads_what_a_lost_node_had(tmp_path, model, hub, monkeypatch, tiny) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a, b, c = await start(mesh, "abc", 0.55)
            name, _ = await b.shared.commands.use(REPO)
            await b.shared.commands.use(tiny())
            await mesh.remove(a)
            await until(lambda: len(b.switcher.machine.peers) == len(c.switcher.machine.peers) == 1)
            monkeypatch.setattr(availability, "CRASH_WAIT_S", 0.0)
            sent_bytes = hub.sent_bytes
            async with b.models.use(await b.models.select(name), None):
                await all_serve([b, c], model)
            assert hub.sent_bytes > sent_bytes

    trio.run(main)


def test_a_sleeping_model_wakes_to_download_what_a_lost_node_had(tmp_path, model, hub, monkeypatch) -> None:
    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            nodes = await start(mesh, "abc", 0.55, keep_alive_s=2.0)
            a, b, c = nodes
            await b.shared.commands.use(REPO, may_sleep=True)
            await until(lambda: all(node.shared.is_closed for node in nodes))
            asked = len(hub.asked)
            await mesh.remove(a)
            await until(lambda: "wait until the others have downloaded them" in b.status().serving.reason)
            assert len(hub.asked) == asked
            monkeypatch.setattr(availability, "CRASH_WAIT_S", 0.0)
            async with b.models.use(await b.models.select(REPO), None):
                await all_serve([b, c], model)

    trio.run(main)


def test_any_node_can_cancel_a_download(tmp_path, model, hub) -> None:
    hub.pause_s = 0.3

    async def cancel(node: Node) -> None:
        await until(lambda: node.shared.commands.is_preparing)
        assert node.shared.commands.cancel_download("org/other") == ""
        assert node.shared.commands.cancel_download(REPO) == REPO

    async def main() -> None:
        async with open_test_mesh(tmp_path) as mesh:
            a, b = await start(mesh, "ab", 0.6)
            mesh.nursery.start_soon(cancel, b)
            with pytest.raises(MeshmoeError, match="it was cancelled on b"):
                await a.shared.commands.use(REPO)

    trio.run(main)
