"""A node without the model's files gets the tower from one that has them, and remembers what it has read."""

from __future__ import annotations

import io
import random
from pathlib import Path

import pytest
import torch
import trio
import trio.lowlevel

from meshmoe.core.errors import RequestError, WireError
from meshmoe.engine.generation import PromptImage
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.model.vision.encoder import PreparedImage, VisionEncoder
from meshmoe.node.instance.vision import VisionService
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


def test_only_the_latest_image_keeps_its_pixel_tensors(whole: Checkpoint) -> None:
    model = load_model(whole, torch.float32)

    async def main() -> None:
        vision = VisionService(whole, model, _unasked)
        looks = [await vision.look(_image(seed)) for seed in (1, 2, 3)]
        assert [bool(look.inputs) for look in looks] == [False, False, True]
        await vision.read([PromptImage(look=looks[0], places=())])
        assert torch.equal(looks[0].rows, (await _read(VisionService(whole, model, _unasked))).rows)

    trio.run(main)


def test_odd_image_sizes_are_read_or_refused(tmp_path: Path) -> None:
    seeing(tmp_path, "mistral3")
    encoder = VisionEncoder(tmp_path, Checkpoint.open(tmp_path).files, "cpu")
    dot = encoder.look(_image(1, 1, 1))
    assert len(encoder.read(dot)) == dot.row_count == 4
    with pytest.raises(RequestError, match="cannot take an image of 5000 x 2 pixels"):
        encoder.look(_image(1, 5000, 2))


def test_a_encoder_from_a_peer(whole: Checkpoint, tmp_path: Path) -> None:
    store = PartialStore(tmp_path / "store", whole.manifest())
    for unit in [unit for unit in whole.manifest().units() if unit.kind != "expert"]:
        store.begin(unit)
        store.append(unit, 0, whole.read_unit(unit, 0, 1 << 30))
        store.finish(unit)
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
    (file,) = (tmp_path / "pictures").iterdir()
    file.write_bytes(file.read_bytes()[:-9])
    assert torch.equal(trio.run(read), before)
