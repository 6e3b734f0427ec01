"""Families that see: a node writes of pictures what transformers writes, also where peers compute the first layers."""

from __future__ import annotations

import io
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import trio

from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import Device
from meshmoe.node.serving.vision import VisionService
from tests.emulated_gpu.device import EmulatedGpu
from tests.encoders.vision.mmproj_support import FIXTURES, write_glm_mmproj
from tests.engine.support import pool_of
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.node.support import GREEDY
from tests.variants import slow_except
from tests.vision_models import FAMILIES, continued, noise, prompted, seeing

COUNT = 12
PICTURES = [noise(1, 90, 40)], [noise(4, 300, 280)], [noise(2), noise(3, 30, 60)], []


async def _unasked(_: Path) -> None:
    raise AssertionError("this node has the model's files")


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")
@pytest.mark.parametrize("family", ["qwen3_vl_moe", "gemma4", "qwen4_exp", "glm5_next"])
def test_rows_of_images_on_a_gpu(family: str, tmp_path: Path) -> None:
    compare(family, tmp_path, EmulatedGpu())


@pytest.mark.parametrize("family", slow_except(FAMILIES, "qwen3_vl_moe"))
def test_a_node_sees_what_transformers_sees(family: str, tmp_path: Path) -> None:
    compare(family, tmp_path)


def test_a_gguf_model_sees_with_the_file_beside_it(tmp_path: Path) -> None:
    compare("idefics3", tmp_path, gguf=Path(__file__).parents[2] / "model" / "tower_fixtures" / "smolvlm")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen4exp", "glm5-next"])
def test_a_gguf_model_with_streams_uses_its_mmproj_file(name: str, tmp_path: Path) -> None:
    """The text model is a fixture whose last tokens become the image marks. Qwen3.8 has Qwen3.5's encoder."""
    metadata, tensors = read_gguf(FIXTURES.parent / "gguf_fixtures" / f"{name}-Q8_0.gguf")
    marks = ["<|vision_start|>", "<|vision_end|>", "<|video_pad|>", "<|image_pad|>"]
    if name == "qwen4exp":
        shutil.copyfile(FIXTURES / "mmproj-qwen3_5_moe-F16.gguf", tmp_path / "mmproj-F16.gguf")
    else:
        marks = ["<|image|>"]
        write_glm_mmproj(seeing(tmp_path / "original", "glm5_next")[0], tmp_path / "mmproj-F32.gguf")
    metadata["tokenizer.ggml.tokens"][-len(marks) :] = marks
    metadata["tokenizer.ggml.token_type"][-len(marks) :] = [3] * len(marks)
    source = Checkpoint.open(rewrite_gguf(tmp_path / "model-Q8_0.gguf", metadata, tensors))
    loaded = load_model(source)
    token = loaded.vocabulary_size - 1
    assert name != "qwen4exp" or loaded.native.table.pad_token == token

    async def about(seed: int) -> list[float]:
        vision = VisionService(source, loaded, _unasked, tokens_max=20)
        file = io.BytesIO()
        noise(seed).save(file, "PNG")
        look = await vision.look(file.getvalue())
        prompt = (5, *[token] * look.row_count, 7)
        request = vision.place(GenerationRequest(prompt_ids=prompt, sampling=GREEDY), [look])
        await vision.read(request.images)
        pool = pool_of(source, loaded, loaded.experts)
        async with open_engine(loaded, pool) as engine, engine.generate(request) as events:
            return [event.logprob async for event in events if isinstance(event, TokenEvent)]

    assert trio.run(about, 1) == trio.run(about, 1) != trio.run(about, 2)


def compare(family: str, directory: Path, gpu: Device | None = None, gguf: Path | None = None) -> None:
    """A node's texts and transformers', about the same pictures."""
    model, processor = seeing(directory, family)
    if gguf is not None:
        model = model.half().float()  # as the file has it
    source = Checkpoint.open(gguf or directory)
    loaded = load_model(source, torch.float32, device=gpu)
    assert loaded.native is not None
    assert bool(loaded.gpus) == (gpu is not None)

    async def written(engine: Any, vision: VisionService, given: Any, images: list[Any]) -> list[int]:
        looks = []
        for image in images:
            out = io.BytesIO()
            image.save(out, "PNG")
            looks.append(await vision.look(out.getvalue()))
        sampling = SamplingParams(max_tokens=COUNT, ignore_eos=True)
        request = GenerationRequest(prompt_ids=tuple(given["input_ids"][0].tolist()), sampling=sampling)
        if looks:
            request = vision.place(request, looks)
            await vision.read(request.images)
        async with engine.generate(request) as events:
            return [event.token_id async for event in events if isinstance(event, TokenEvent)]

    async def main() -> None:
        vision = VisionService(source, loaded, _unasked)
        assert not vision.unsupported_reason
        async with open_engine(loaded, pool_of(source, loaded, loaded.experts)) as engine:
            for text in ("See?", "And a longer question, for which the picture is known: what is it?"):
                for images in PICTURES:
                    given = prompted(processor, images, text)
                    wanted = continued(model, given, COUNT)
                    assert await written(engine, vision, given, images) == wanted

    trio.run(main)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
def test_gpus_compute_the_cpus_bits_for_an_image_with_bidirectional_attention(tmp_path: Path) -> None:
    """The image lies far behind the first window, and attention takes its integer form."""
    _, processor = seeing(tmp_path, "gemma4")
    source = Checkpoint.open(tmp_path)
    image = noise(1)
    file = io.BytesIO()
    image.save(file, "PNG")
    prompt = (*range(3, 203), *range(3, 203), *prompted(processor, [image], "See?")["input_ids"][0].tolist())

    async def logprobs(gpus: list[Device] | None) -> list[tuple[int, float]]:
        loaded = load_model(source, torch.bfloat16, device=gpus)
        vision = VisionService(source, loaded, _unasked)
        look = await vision.look(file.getvalue())
        request = vision.place(GenerationRequest(prompt_ids=prompt, sampling=GREEDY), [look])
        await vision.read(request.images)
        async with open_engine(loaded, pool_of(source, loaded, loaded.experts)) as engine:
            async with engine.generate(request) as events:
                found = [(event.token_id, event.logprob) async for event in events if isinstance(event, TokenEvent)]
            assert (engine.backend.gpu is not None) == bool(gpus)
        return found

    assert trio.run(logprobs, [EmulatedGpu()]) == trio.run(logprobs, None)
