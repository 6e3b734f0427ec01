"""A node without the model's files gets the vision encoder from one that has them, and caches encoded images."""

from __future__ import annotations

import base64
import io
import json
import logging
import random
import shutil
import threading
import time
import weakref
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import trio
import trio.lowlevel
import trio.testing
from hypothesis import example, given
from hypothesis import strategies as st
from PIL import Image
from safetensors.torch import load_file, save_file

from meshmoe.chat.images import PreparedImage
from meshmoe.core.errors import CapacityError, CheckpointError, NotReadyError, RequestError, WireError
from meshmoe.core.system import system
from meshmoe.encoders.vision.encoder import VisionEncoder, unsupported_reason
from meshmoe.encoders.vision.images import fitting_size
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, PromptImage, SamplingParams, TokenEvent
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.loaded_model import load_model
from meshmoe.loading.source import ModelSource, open_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.encoder_unit import ENCODER_KEY
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.node.serving.account import MemoryAccount
from meshmoe.node.serving.encoder_vote import encoder_mismatch
from meshmoe.node.serving.requests import Serving
from meshmoe.node.serving.vision import VisionService, fetch_encoder
from meshmoe.sharing.weights.fetching import fetch_model
from tests.encoders.vision.mmproj_support import SMOLVLM
from tests.engine.support import pool_of
from tests.node.local.support import client_of
from tests.node.support import open_test_mesh
from tests.variants import slow_except
from tests.vision_models import noise, seeing

ENCODER = UnitName("tower")


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Checkpoint:
    directory = tmp_path_factory.mktemp("whole")
    seeing(directory)
    return Checkpoint.open(directory)


def _image(seed: int = 1, *size: int) -> bytes:
    out = io.BytesIO()
    noise(seed, *size).save(out, "PNG")
    return out.getvalue()


async def _unasked(_: Path) -> None:
    raise AssertionError("this node has the model's files")


async def _read(vision: VisionService) -> PreparedImage:
    look = await vision.look(_image())
    await vision.read([PromptImage(look=look, places=())])
    return look


@pytest.mark.slow
def test_only_the_latest_image_keeps_its_pixel_tensors(whole: Checkpoint) -> None:
    model = load_model(whole, torch.float32)

    async def main() -> None:
        vision = VisionService(whole, model, _unasked)
        looks = [await vision.look(_image(seed)) for seed in (1, 2, 3)]
        assert [bool(look.inputs) for look in looks] == [False, False, True]
        await vision.read([PromptImage(look=looks[0], places=())])
        assert torch.equal(looks[0].rows, (await _read(VisionService(whole, model, _unasked))).rows)

    trio.run(main)


def test_a_loaded_encoder_does_not_change_with_its_file(whole: Checkpoint, tmp_path: Path) -> None:
    directory = shutil.copytree(whole.directory, tmp_path / "model")
    source = Checkpoint.open(directory)
    vision = VisionService(source, load_model(source, torch.float32), _unasked)

    async def main() -> None:
        await vision.look(_image())
        for path in source.files.paths:
            with path.open("r+b") as file:
                file.write(bytes(path.stat().st_size))
        intact = VisionService(whole, load_model(whole, torch.float32), _unasked)
        assert torch.equal((await _read(vision)).rows, (await _read(intact)).rows)

    trio.run(main)


async def _idle_for(seconds: float, vision: VisionService) -> None:
    """Run the service while a test's clock advances."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(vision.run)
        await trio.testing.wait_all_tasks_blocked()
        trio.lowlevel.current_clock().jump(seconds)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()  # which waits for a thread that frees the weights


def _wait_until_freed(references: set[weakref.ref[Any]]) -> None:
    """A worker thread keeps its last job for a moment after it has delivered the result."""
    deadline_s = time.monotonic() + 30
    while any(one() is not None for one in references):
        assert time.monotonic() < deadline_s, "the weights are still in memory"
        time.sleep(0.01)


@pytest.mark.parametrize("family", slow_except(["qwen3_vl", "glm4v_moe", "gemma4"], "qwen3_vl"))
def test_the_weights_take_memory_only_while_images_are_encoded(family: str, tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    seeing(tmp_path / "model", family)
    source = Checkpoint.open(tmp_path / "model")
    kept = KvDisk(tmp_path / "read", "this model", 1 << 20)
    vision = VisionService(source, load_model(source, torch.float32), _unasked, kept)

    def positions(look: PreparedImage) -> list[Any] | None:
        request = GenerationRequest(prompt_ids=(5, *[vision._encoder.token] * look.row_count, 6))
        found = vision.place(request, [look]).positions
        return None if found is None else found.tolist()

    def weights_of(encoder: Any) -> list[torch.Tensor]:
        if encoder._native is None:
            return list(encoder._module.parameters())
        return [matrix.owners[0] for matrix in encoder._native.stack._tables.matrices]

    async def main() -> None:
        await _idle_for(100, vision)
        assert vision._encoder is None
        first = await _read(vision)
        placed = positions(first)
        storages = {weakref.ref(one.untyped_storage()) for one in weights_of(vision._encoder)}
        await _idle_for(40, vision)
        assert vision.weight_bytes >= sum(one().nbytes() for one in storages) > 0
        await _idle_for(40, vision)
        assert vision.weight_bytes == 0
        _wait_until_freed(storages)

        vision._looks.clear()
        assert positions(await _read(vision)) == placed
        assert vision.weight_bytes == 0, "an image in the disk cache needs no weights"
        vision._looks.clear()
        shutil.rmtree(tmp_path / "pictures")
        assert torch.equal((await _read(vision)).rows, first.rows)
        assert vision.weight_bytes

    trio.run(main, clock=trio.testing.MockClock())


def test_other_weights_are_not_loaded_in_place_of_freed_ones(whole: Checkpoint, retrained: Checkpoint) -> None:
    vision = VisionService(whole, load_model(whole, torch.float32), _unasked)

    async def main() -> None:
        await vision.look(_image())
        await _idle_for(100, vision)
        vision._source = retrained
        with pytest.raises(CheckpointError, match="have changed since it was loaded: restart this node"):
            await _read(vision)

    trio.run(main, clock=trio.testing.MockClock())


def test_odd_image_sizes_are_read_or_refused(tmp_path: Path) -> None:
    seeing(tmp_path, "mistral3")
    encoder = VisionEncoder(tmp_path, Checkpoint.open(tmp_path).files, "cpu")
    dot = encoder.look(_image(1, 1, 1))
    assert len(encoder.read(dot)) == dot.row_count == 4
    with pytest.raises(RequestError, match="cannot take an image of 5000 x 2 pixels"):
        encoder.look(_image(1, 5000, 2))


@given(st.integers(1, 50_000), st.integers(1, 50_000), st.sampled_from([14, 28, 32]), st.integers(70, 20_000))
@example(4032, 3024, 32, 1280)
@example(100, 18_000, 32, 1280)
def test_a_scaled_image_fits_its_tokens(width: int, height: int, side: int, tokens_max: int) -> None:
    across, down = (-(-pixels // side) for pixels in fitting_size(width, height, side, tokens_max))
    assert across * down <= tokens_max
    short, long = sorted(fitting_size(width, height, side, tokens_max))
    assert long * min(width, height) <= short * max(width, height)
    if (width, height, side, tokens_max) == (4032, 3024, 32, 1280):
        assert (across, down) == (40, 30)


@pytest.mark.parametrize("family", slow_except(["qwen3_vl", "glm4v_moe", "mistral3"], "qwen3_vl"))
def test_a_photo_is_scaled_down_unless_the_node_allows_more(family: str, tmp_path: Path) -> None:
    seeing(tmp_path, family)
    file = tmp_path / "preprocessor_config.json"
    processor = json.loads(file.read_text())
    processor["size"]["longest_edge"] = 4096 * 4096  # as in Qwen's published files
    file.write_text(json.dumps(processor))
    source = Checkpoint.open(tmp_path)
    model = load_model(source, torch.float32)
    photo = io.BytesIO()
    Image.new("RGB", (1344, 1008), "red").save(photo, "JPEG")  # 96 x 72 tokens
    services = [VisionService(source, model, _unasked, tokens_max=most) for most in (None, 300, 7000)]
    looks = [trio.run(vision.look, photo.getvalue()) for vision in services]
    assert [look.row_count for look in looks] == [40 * 30, 20 * 15, 96 * 72]
    assert len({look.digest for look in looks}) == 3


def test_the_processors_minimum_size_does_not_exceed_a_low_limit(tmp_path: Path) -> None:
    seeing(tmp_path, "qwen3_vl")
    file = tmp_path / "preprocessor_config.json"
    size = {"shortest_edge": 64 * 14 * 14, "longest_edge": 4096 * 4096}  # 64 tokens, as in Qwen's published files
    file.write_text(json.dumps(json.loads(file.read_text()) | {"size": size}))
    files = Checkpoint.open(tmp_path).files
    limited = VisionEncoder(tmp_path, files, "cpu", tokens_max=70)
    for width, height in ((1, 1), (100, 1), (257, 27), (400, 300), (35, 770)):
        look = limited.look(_image(1, width, height))
        assert len(limited.read(look)) == look.row_count <= 70
    enlarged = VisionEncoder(tmp_path, files, "cpu").look(_image(1, 1, 1))
    assert enlarged.row_count == 64
    assert enlarged.digest != limited.look(_image(1, 1, 1)).digest


def test_an_image_of_one_pixel_logs_no_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    seeing(tmp_path, "gemma4")
    encoder = VisionEncoder(tmp_path, Checkpoint.open(tmp_path).files, "cpu")
    caplog.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.getLogger("transformers"), "propagate", True)
        caplog.set_level(logging.WARNING, "transformers")
        assert encoder.look(_image(1, 1, 1)).row_count == 256
    assert caplog.messages == []


def test_gemma_takes_the_largest_budget_that_the_node_allows(tmp_path: Path) -> None:
    seeing(tmp_path, "gemma4")
    files = Checkpoint.open(tmp_path).files
    digests = set()
    for tokens_max, side in ((None, 16), (100, 8), (600, 23)):  # the largest squares within 280, 70 and 560
        encoder = VisionEncoder(tmp_path, files, "cpu", tokens_max=tokens_max)
        look = encoder.look(_image(1, 64, 64))
        assert len(encoder.read(look)) == look.row_count == side * side
        digests.add(look.digest)
    assert len(digests) == 3


def test_a_cancelled_request_stops_its_encoder(whole: Checkpoint) -> None:
    model = load_model(whole, torch.float32)
    finished = []
    was_cancelled = threading.Event()

    async def main() -> None:
        vision = VisionService(whole, model, _unasked)
        look = await vision.look(_image())
        token = trio.lowlevel.current_trio_token()
        scope = trio.CancelScope()

        def cancel_after_the_first(layer: Any, *_: Any) -> None:
            finished.append(layer)
            token.run_sync_soon(scope.cancel)
            was_cancelled.wait(60)

        layers = (await vision._open())._module.model.vision_model.encoder.layers
        for layer in layers:
            layer.register_forward_hook(cancel_after_the_first)
        with scope:
            await vision.read([PromptImage(look=look, places=())])
        was_cancelled.set()
        async with vision._reading:  # which the encoder's thread holds until it ends
            assert finished == [layers[0]]
        assert look.rows is None
        await vision.read([PromptImage(look=look, places=())])
        assert torch.equal(look.rows, (await _read(VisionService(whole, model, _unasked))).rows)

    trio.run(main)


def test_an_image_without_memory_gets_a_clear_error(whole: Checkpoint, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VisionEncoder, "read", Mock(side_effect=MemoryError))
    vision = VisionService(whole, load_model(whole, torch.float32), _unasked)
    with pytest.raises(CapacityError, match="no memory to encode this image"):
        trio.run(_read, vision)
    assert not vision._queued


def _store(whole: Checkpoint, directory: Path) -> PartialStore:
    store = PartialStore(directory, whole.manifest())
    for unit in store.missing():
        store.begin(unit)
        store.append(unit, 0, whole.read_unit(unit, 0, 1 << 30))
        store.finish(unit)
    return store


@pytest.fixture(scope="module")
def retrained(whole: Checkpoint, tmp_path_factory: pytest.TempPathFactory) -> Checkpoint:
    """The same text model with another vision encoder."""
    directory = shutil.copytree(whole.directory, tmp_path_factory.mktemp("retrained"), dirs_exist_ok=True)
    tensors = load_file(whole.directory / "model.safetensors")
    changed = {key: -tensor if ENCODER_KEY.search(key) else tensor for key, tensor in tensors.items()}
    save_file(changed, directory / "model.safetensors")
    return Checkpoint.open(directory)


def _network(**holders: Checkpoint) -> Any:
    """Peers that serve their encoders, nearest first."""

    async def fetch_to(peer: str, unit: UnitName, out: Any) -> None:
        out.write(holders[peer].read_unit(unit, 0, holders[peer].unit_bytes(unit)))

    peers = SimpleNamespace(serving=lambda: holders, nearest_first=list)
    return SimpleNamespace(peers=peers, unit_client=SimpleNamespace(fetch_to=fetch_to))


@pytest.mark.slow
def test_an_encoder_is_checked_against_the_digest_from_the_welcome(
    whole: Checkpoint, retrained: Checkpoint, tmp_path: Path
) -> None:
    assert retrained.manifest() == whole.manifest(), "the model's digest does not cover the encoder"
    model, store = load_model(whole, torch.float32), _store(whole, tmp_path / whole.manifest().model_digest)

    async def join(encoder_digest: str | None) -> str:
        welcome: Any = SimpleNamespace(
            model_digest=store.model_digest, model_name="m", model_origin="", encoder_digest=encoder_digest
        )
        return (await fetch_model(welcome, tmp_path, None, list)).encoder_digest

    async def rows(source: WeightSource, **holders: Checkpoint) -> torch.Tensor:
        return (await _read(VisionService(source, model, partial(fetch_encoder, _network(**holders))))).rows

    async def main() -> None:
        right, wrong = await rows(whole), await rows(retrained)
        assert not torch.equal(right, wrong)
        assert await join(None) == ""
        assert torch.equal(await rows(store, near=retrained), wrong), "without a digest, any intact encoder is taken"
        digest = (await open_checkpoint(whole.directory, tmp_path / "cache", lambda *_: None)).encoder_digest
        assert digest == (await open_checkpoint(whole.directory, tmp_path / "cache", lambda *_: None)).encoder_digest
        assert await join(digest) == await join(None) == digest
        with pytest.raises(NotReadyError, match=f"near: .* instead of the mesh's {digest[:12]}"):
            await rows(store, near=retrained)
        assert torch.equal(await rows(store, near=retrained, far=whole), right)
        assert torch.equal(await rows(store), right), "it is stored"
        with (store.directory / "tower" / "model.safetensors").open("r+b") as file:
            file.seek(50_000)
            file.write(b"damaged")
        assert torch.equal(await rows(store, near=whole), right)

    trio.run(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_gguf", [False, True])
def test_a_node_with_another_encoder_than_the_meshs_takes_no_images(whole, retrained, tmp_path, is_gguf) -> None:
    first, other = whole.directory, retrained.directory
    if is_gguf:
        first, other = (shutil.copytree(SMOLVLM.parent, tmp_path / name) for name in ("first", "other"))
        (mmproj,) = other.glob("mmproj*")
        content = bytearray(mmproj.read_bytes())
        content[-100] ^= 1
        mmproj.write_bytes(content)

    async def main() -> list[str]:
        async with open_test_mesh(tmp_path) as mesh:
            nodes = [await mesh.add(name, path, 1.0) for name, path in {"a": first, "b": other, "c": first}.items()]
            await mesh.remove(nodes[1])
            nodes[1] = await mesh.add("b", other, 1.0, peers=())  # without a welcome, as after a reboot
            await mesh.settle()
            clients = [await client_of(node, mesh) for node in nodes]
            url = f"data:image/png;base64,{base64.b64encode(_image()).decode()}"
            message = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
            body = {"model": "default", "messages": [message], "max_tokens": 1}
            return [(await client.post("/v1/chat/completions", json=body)).text for client in clients]

    answers = trio.run(main)
    assert ["choices" in answer for answer in answers] == [True, False, True], answers
    assert "vision encoder differs from the mesh's" in answers[1]


@given(st.lists(st.sampled_from("abc"), min_size=1, max_size=5))
@example(["b", "a"])
def test_nodes_that_have_started_alone_agree_on_one_encoder(digests) -> None:
    manifest = SimpleNamespace(model_digest="model")
    nodes = [ModelSource(None, manifest, "name", whole=True, encoder_digest=digest) for digest in digests]
    infos = [SimpleNamespace(model_digest="model", encoder_digest=node.announced_encoder_digest) for node in nodes]
    other_model = [SimpleNamespace(model_digest="other", encoder_digest="0")] * 9
    peers = [infos[:at] + infos[at + 1 :] + other_model for at in range(len(nodes))]
    (answering,) = {
        node.encoder_digest for node, seen in zip(nodes, peers, strict=True) if not encoder_mismatch(node, seen)
    }
    assert digests.count(answering) == max(map(digests.count, digests))


def test_cached_rows_of_another_encoder_are_not_used(whole: Checkpoint, retrained: Checkpoint, tmp_path: Path) -> None:
    kept, model = KvDisk(tmp_path / "read", "this model", 1 << 20), load_model(whole, torch.float32)
    first, second = (trio.run(_read, VisionService(one, model, _unasked, kept)) for one in (whole, retrained))
    assert first.digest != second.digest
    assert not torch.equal(first.rows, second.rows)


def test_a_gguf_model_without_its_mmproj_file_says_so(tmp_path: Path) -> None:
    assert "needs its mmproj file" in unsupported_reason(Checkpoint.open(shutil.copyfile(SMOLVLM, tmp_path / "m.gguf")))


def test_an_encoder_from_a_peer(whole: Checkpoint, tmp_path: Path) -> None:
    store = _store(whole, tmp_path / "store")
    model, fetched = load_model(whole, torch.float32), 0

    async def fetch(file: Path) -> None:
        nonlocal fetched
        fetched += 1
        at, chance = 0, random.Random(1)
        with file.open("wb") as out:  # in pieces that end anywhere
            while piece := whole.read_unit(ENCODER, at, chance.randrange(1, 40_000)):
                at += out.write(piece)
            assert at == whole.unit_bytes(ENCODER)
            if fetched == 1:
                out.seek(at // 2)
                out.write(b"damaged")

    async def main() -> None:
        own, other = VisionService(whole, model, fetch), VisionService(store, model, fetch)
        assert not other.unsupported_reason
        with pytest.raises(WireError, match="damaged"):
            await other.look(_image())
        assert torch.equal((await _read(own)).rows, (await _read(other)).rows)
        assert torch.equal((await _read(VisionService(store, model, fetch))).rows, (await _read(own)).rows)
        assert fetched == 2, "a damaged one, and one for good"

    trio.run(main)


def test_what_was_read_outlives_the_node(whole: Checkpoint, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kept, model = KvDisk(tmp_path / "read", "this model", 1 << 20), load_model(whole, torch.float32)

    async def read() -> torch.Tensor:
        return (await _read(VisionService(whole, model, _unasked, kept))).rows

    before = trio.run(read)
    with monkeypatch.context() as patch:
        patch.setattr(VisionEncoder, "read", lambda *_: pytest.fail("it has been read"))
        assert torch.equal(trio.run(read), before)
    file = max((tmp_path / "pictures").iterdir(), key=lambda one: one.stat().st_size)
    file.write_bytes(file.read_bytes()[:-9])
    assert torch.equal(trio.run(read), before)


def test_smolvlm_gets_as_many_tiles_as_the_limit_allows(tmp_path):
    seeing(tmp_path)  # a tile has 4 tokens, and a square image 2 x 2 tiles and an overview
    files = Checkpoint.open(tmp_path).files
    digests = set()
    for tokens_max, square_tokens, wide_tokens in ((None, 20, 12), (19, 4, 12), (11, 4, 4)):
        encoder = VisionEncoder(tmp_path, files, "cpu", tokens_max=tokens_max)
        square = encoder.look(_image(1, 64, 64))
        assert len(encoder.read(square)) == square.row_count == square_tokens
        assert encoder.look(_image(1, 64, 16)).row_count == wide_tokens
        digests.add(square.digest)
    assert len(digests) == 2
    with pytest.raises(RequestError, match="raise --image-max-tokens"):
        VisionEncoder(tmp_path, files, "cpu", tokens_max=3).look(_image(1, 64, 64))


@pytest.mark.parametrize("family", slow_except(["idefics3", "qwen3_vl"], "qwen3_vl"))
def test_an_image_is_encoded_again_only_if_the_kv_cache_lacks_it(family, tmp_path, monkeypatch):
    seeing(tmp_path / "model", family)
    source = Checkpoint.open(tmp_path / "model")
    model = load_model(source, torch.float32)
    kept = KvDisk(tmp_path / "read", "this model", 1 << 20)
    monkeypatch.setattr("meshmoe.node.serving.vision._REMEMBERED_BYTES", 0)
    encoded = []
    read = VisionEncoder.read
    monkeypatch.setattr(VisionEncoder, "read", lambda *arguments: encoded.append(1) or read(*arguments))

    async def answer(serving, salt=""):
        """Return the tokens and their log probabilities, and how many images were encoded for them."""
        encoded.clear()
        looks = [await serving.vision.look(_image(seed)) for seed in range(5)]
        token = serving.vision._encoder.token
        ids = (*(one for look in looks for one in (5, *[token] * look.row_count)), *range(6, 46))
        request = GenerationRequest(prompt_ids=ids, sampling=SamplingParams(max_tokens=3, logprobs=0), cache_salt=salt)
        async with serving.generate(serving.vision.place(request, looks)) as events:
            tokens = [(one.token_id, one.logprob) async for one in events if isinstance(one, TokenEvent)]
        return tokens, len(encoded)

    async def main():
        async with open_engine(model, pool_of(source, model, model.experts)) as engine:
            serving = Serving(engine, VisionService(source, model, _unasked), MemoryAccount())
            first, count = await answer(serving)
            assert (len(first), count) == (3, 5)
            assert await answer(serving) == (first, 0)
            tokens, count = await answer(serving, "another")
            assert (tokens, count >= 4) == (first, True)
            assert await answer(Serving(engine, VisionService(source, model, _unasked, kept), MemoryAccount())) == (
                first,
                5,
            )
            assert await answer(Serving(engine, VisionService(source, model, _unasked, kept), MemoryAccount())) == (
                first,
                0,
            )

    trio.run(main)


def test_an_idle_node_gives_back_the_memory_of_its_images(whole, monkeypatch):
    vision = VisionService(whole, load_model(whole, torch.float32), _unasked)
    releases = []
    monkeypatch.setattr(system, "release_free_memory", lambda: releases.append(1))

    async def main():
        look = await _read(vision)
        await _idle_for(11, vision)
        assert (vision.size_bytes - vision.weight_bytes, len(releases)) == (look.size_bytes, 1)
        await _idle_for(60, vision)
        assert vision.size_bytes == len(look.text)
        assert torch.equal((await _read(vision)).rows, look.rows)

    trio.run(main, clock=trio.testing.MockClock())
