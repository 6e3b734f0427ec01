"""An image goes to the node that encodes it soonest, and has the same rows whatever becomes of that node."""

import io
import math
import threading
from contextlib import asynccontextmanager

import pytest
import torch
import trio
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.encoders.vision.encoder import VisionEncoder
from meshmoe.engine.generation import PromptImage
from meshmoe.mesh.gossip.messages import ImageOffer
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.node.serving import image_sharing
from meshmoe.node.serving.image_sharing import Candidate, soonest_peer
from tests.engine.support import until
from tests.node.support import open_test_mesh
from tests.vision_models import noise, seeing

HERE = "native on the CPU"
THERE = "native on the node fast"


@given(st.floats(0, 100), st.dictionaries(st.sampled_from("abc"), st.floats(0, 100)))
@example(14.0, {"a": 13.0, "b": 0.5})
def test_no_node_would_be_much_sooner_than_the_chosen_one(own_s, peers_s):
    peer = soonest_peer(own_s, peers_s)
    chosen_s = own_s if peer is None else peers_s[peer]
    assert chosen_s <= own_s
    assert all(chosen_s <= 1.26 * other_s + 0.26 for other_s in peers_s.values())


def test_a_prediction_counts_the_queue_the_link_and_the_weights():
    def time_s(encoder, queued_work=0):
        candidate = Candidate(ImageOffer(10**12, queued_work, encoder), rtt_s=0.01, link_bytes_per_s=1e8)
        return candidate.time_s(work=10**12, moved_bytes=10**7, weight_bytes=6 * 10**8)

    assert time_s("loaded") == pytest.approx(1.11)
    assert time_s("loaded", queued_work=2 * 10**12) == pytest.approx(3.11)
    assert time_s("stored") == pytest.approx(3.11)
    assert time_s("absent") == pytest.approx(9.11)


def _file(seed):
    file = io.BytesIO()
    noise(seed, 131, 77).save(file, "PNG")
    return file.getvalue()


class Pair:
    """A node that has been slow with images, and its peer."""

    def __init__(self, mesh, model, slow, fast):
        self.mesh = mesh
        self.slow = slow.worker
        self.fast = fast.worker
        self._alone = VisionEncoder(model, TensorFiles(model), "cpu")

    async def read(self, seed):
        """Check the rows of an image against those of one node, and return what has encoded it."""
        vision = self.slow.serving.vision
        vision._recent.clear()
        vision._recent.append((1, 1e-3))
        look = await vision.look(_file(seed))
        await vision.read([PromptImage(look=look, places=())])
        assert torch.equal(look.rows, self._alone.read(self._alone.look(_file(seed))))
        return vision.backend


@asynccontextmanager
async def open_pair(directory, family, **changes):
    (model := directory / "model").mkdir()
    seeing(model, family)
    async with open_test_mesh(directory) as mesh:
        slow = await mesh.add("slow", model, 1.0)
        fast = await mesh.add("fast", None, 1.0, **changes)
        await until(lambda: list(slow.worker.images._candidates()))
        yield Pair(mesh, model, slow, fast)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_vl", pytest.param("gemma4", marks=pytest.mark.soak)])
def test_a_faster_peer_encodes_unless_it_fails(family, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(image_sharing, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(image_sharing, "_AVOIDED_S", 0.0)
    began = threading.Event()
    stopped = threading.Event()

    def encode_forever(_look, check):
        began.set()
        try:
            while not stopped.wait(0.01):
                check()
        finally:
            stopped.set()

    async def main():
        async with open_pair(tmp_path, family) as pair, trio.open_nursery() as nursery:
            assert await pair.read(1) == THERE
            encoder = pair.fast.serving.vision._encoder
            assert pair.fast.images.offer().encoder == "loaded"

            encoder.read = lambda look, _: torch.full((look.row_count, look.row_floats), math.nan)
            assert await pair.read(2) == HERE
            encoder.read = lambda look, _: torch.ones(look.row_count + 1, look.row_floats)
            assert await pair.read(3) == HERE
            encoder.read = lambda *_: 1 / 0
            assert await pair.read(4) == HERE
            assert "fast did not encode an image, so this node does: division by zero" in caplog.text

            encoder.read = encode_forever
            async with trio.open_nursery() as request:
                request.start_soon(pair.read, 5)
                await until(began.is_set)
                request.cancel_scope.cancel()
            await until(lambda: stopped.is_set() and not pair.fast.images.offer().queued_work)

            began.clear()
            stopped.clear()
            nursery.start_soon(pair.read, 6)
            await until(began.is_set)
            await pair.mesh.remove(pair.mesh.nodes[1])
        assert pair.slow.serving.vision.backend == HERE

    trio.run(main)


@pytest.mark.slow
def test_a_peer_that_scales_images_otherwise_is_asked_once(tmp_path, caplog):
    async def main():
        async with open_pair(tmp_path, "qwen3_vl", image_tokens=4) as pair:
            assert [await pair.read(seed) for seed in (1, 2)] == [HERE, HERE]

    trio.run(main)
    assert caplog.text.count("its --image-tokens or its image libraries differ") == 1
