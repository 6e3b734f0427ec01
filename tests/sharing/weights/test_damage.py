"""No response builds on a KV cache that damaged weights have computed, wherever it is kept."""

import os

import pytest
import trio

from meshmoe.core.errors import CheckpointError, NotReadyError
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.kvcache import disk
from meshmoe.native.packed_format import MappedFile
from meshmoe.sharing.weights import rechecks
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.support import GREEDY, generating, open_test_mesh, written, written_alone
from tests.sharing.weights.one_copy_support import until

pytestmark = pytest.mark.slow

PROMPT = tuple(5 + at % 90 for at in range(100))
SAVING = {"kv_disk_bytes": 1 << 30}


@pytest.fixture
def model(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(rechecks, "_LOOK_S", 0.1)
    monkeypatch.setattr(rechecks, "_REST_S_MIN", 1e6)
    monkeypatch.setattr(disk, "LONG_BLOCKS", 1)
    return small_gguf(tmp_path / "m.gguf", "Q4_K_M")


@pytest.fixture
def right(model):
    return trio.run(written_alone, model, [PROMPT], [GREEDY])[0]


def expert_files(node):
    return [MappedFile.of(one.up) for one in node.worker.pool.weights().values()]


def damage(files):
    """Change files in a way that is noticed only after `reveal`."""
    for file in files:
        before = file.path.stat()
        with file.path.open("r+b") as opened:
            opened.seek(before.st_size // 4)
            opened.write(bytes(before.st_size // 2))
        os.utime(file.path, ns=(before.st_atime_ns, before.st_mtime_ns))


def reveal(files):
    for file in files:
        os.utime(file.path, (1, 1))


async def spoil_cache(node, files, right):
    damage(files)
    assert await written(node, PROMPT, GREEDY) != right
    await until(lambda: any(node.settings.state_dir.glob("read/*/*.block")))


def test_a_repair_discards_the_cache_here_and_at_peers_that_are_on_or_off(tmp_path, model, right):
    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 1.0, cache_dir=tmp_path / "cache-a", **SAVING)
            files = expert_files(a)
            await spoil_cache(a, files, right)
            peers = [await mesh.add(name, model, 1.0, cache_dir=tmp_path / name, **SAVING) for name in ("on", "off")]
            for peer in peers:  # a wrong block is copied like any other
                (source,) = a.settings.state_dir.glob("read/*/")
                await trio.run_process(["cp", "-r", source.parent, peer.settings.state_dir])
                await mesh.remove(peer)
            on = await mesh.add("on", model, 1.0, cache_dir=tmp_path / "on", **SAVING)
            assert await written(on, PROMPT, GREEDY) != right
            reveal(files)
            await until(lambda: not set(files) & set(expert_files(a)))
            texts = [await written(a, PROMPT, GREEDY)]
            await until(lambda: on.worker.engine.kv_epoch == a.worker.engine.kv_epoch)
            texts.append(await written(on, PROMPT, GREEDY))
            await mesh.remove(a)
            await mesh.remove(on)
            await mesh.add("on", model, 1.0, cache_dir=tmp_path / "on", **SAVING)
            off = await mesh.add("off", model, 1.0, cache_dir=tmp_path / "off", **SAVING)
            await until(lambda: off.worker.engine.kv_epoch)
            return [*texts, await written(off, PROMPT, GREEDY)]

    assert trio.run(live) == 3 * [right]


def test_a_running_request_fails(tmp_path, model):
    async def live():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 1.0)
            files = expert_files(node)[:1]
            request = GenerationRequest(prompt_ids=PROMPT, sampling=SamplingParams(max_tokens=100, ignore_eos=True))
            async with generating(node, request) as events:
                await anext(events)  # it pauses, because nobody reads its tokens
                damage(files)
                reveal(files)
                await until(lambda: node.worker.engine.kv_epoch)
                with pytest.raises(NotReadyError, match="damaged weights"):
                    async for _ in events:
                        pass

    trio.run(live)


@pytest.mark.parametrize(("part", "is_noticed"), [("experts", False), ("trunk", False), ("trunk", True)])
def test_the_saved_cache_is_not_used_after_a_restart(tmp_path, model, right, part, is_noticed):
    async def live(*, is_harmed):
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 0.55, **SAVING)
            if not is_harmed:
                return await written(node, PROMPT, GREEDY)
            files = expert_files(node) if part == "experts" else node.worker.model.native.mapped_files
            await spoil_cache(node, files, right)
            if is_noticed:
                reveal(files)
                await until(lambda: False)
            return None

    if is_noticed:
        with pytest.RaisesGroup(CheckpointError, flatten_subgroups=True):
            trio.run(lambda: live(is_harmed=True))
    else:
        trio.run(lambda: live(is_harmed=True))
    assert trio.run(lambda: live(is_harmed=False)) == right
