"""Qwen4's GGUF files, as llama.cpp 1.2 writes them, compute what the model's safetensors do."""

import copy
import shutil
from pathlib import Path

import gguf
import numpy as np
import pytest
import torch
import trio
from transformers import AutoConfig

from meshmoe.core.errors import CheckpointError
from meshmoe.core.messages import LayerRange
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.model.architecture import text_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.tokenizer import load_tokenizer
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_outputs import different
from tests.engine.support import likeliest_tokens
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.model.gguf_fixtures.headers import LENGTHS, PROMPT, write_float32
from tests.model.gguf_fixtures.known import FIXTURES, known_weight
from tests.model.gguf_fixtures.settings import SMALL
from tests.model.gguf_fixtures.variants import VARIANTS
from tests.node.support import GREEDY, READY_TIMEOUT_S, open_test_mesh, written, written_alone
from tests.sharing.remote.pipelines import run_pipelines

MOE = "qwen4-35b-Q8_0"
DENSE = "qwen4-dense-Q8_0"


def fixture_path(name):
    return Path(__file__).parents[1] / "gguf_fixtures" / f"{name}.gguf"


def original_model(name):
    """Build the model that a fixture was converted from, with its weights rounded as the converter rounded them."""
    settings = copy.deepcopy(SMALL | VARIANTS[name])
    model_class, config = text_model(AutoConfig.for_model(FIXTURES[name], **settings), name)
    model = model_class._from_config(config, dtype=torch.float32)
    for key, parameter in model.named_parameters():
        weight = known_weight(key, tuple(parameter.shape))
        if key.endswith("ple.conv1d.weight"):
            weight = weight.astype("float16").astype("float32")
        elif weight.ndim > 1 and not key.endswith(("conv1d.weight", "gate.weight")):
            kind = gguf.GGMLQuantizationType.Q8_0
            weight = gguf.dequantize(gguf.quantize(weight, kind), kind)
        parameter.data = torch.from_numpy(weight)
    return model.eval()


@pytest.mark.parametrize("name", [MOE, DENSE])
@pytest.mark.slow_after(1)
def test_log_probabilities_are_those_of_the_safetensors(name, tmp_path):
    """The longer prompt exceeds the indexer's budget."""
    original = original_model(name)
    original.save_pretrained(tmp_path / "original")
    converted = Checkpoint.open(write_float32(name, tmp_path / "converted.gguf"))
    for file in converted.directory.glob("tokenizer*"):
        shutil.copy(file, tmp_path / "original")
    prompts = [PROMPT[:length] for length in LENGTHS]
    with torch.no_grad():
        expected = original(input_ids=torch.tensor([PROMPT]), use_cache=False).logits[0].log_softmax(1)

    for checkpoint in (converted, Checkpoint.open(tmp_path / "original")):
        model = load_model(checkpoint, torch.float32, "lean")
        for length, tokens in zip(LENGTHS, likeliest_tokens(model, prompts), strict=True):
            wanted = [float(expected[length - 1, token.token_id]) for token in tokens]
            assert [token.logprob for token in tokens] == pytest.approx(wanted, abs=1e-4)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
@pytest.mark.parametrize("name", [MOE, DENSE])
def test_a_gpu_has_the_bits_of_the_cpu(name, tmp_path):
    metadata, tensors = read_gguf(fixture_path(name))
    for key in ("token_embd.weight", "output.weight"):  # `different` uses more tokens than a fixture has
        blocks, kind = tensors[key]
        tensors[key] = np.tile(blocks, (4, 1)), kind
    checkpoint = Checkpoint.open(rewrite_gguf(tmp_path / "a.gguf", metadata, tensors))
    model = load_model(checkpoint, decode="lean")
    assert not model.native.gpu_unsupported
    assert different(model.native, resident_pool(model, checkpoint), EmulatedGpu(), [[70, 2], [1, 1], [3, 1]]) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", [MOE, DENSE])
def test_a_mesh_generates_the_tokens_of_one_node(name, tmp_path):
    """The second node gets the model from the first. It uses the planned route, and then one through both nodes."""
    path = Path(shutil.copy(fixture_path(name), tmp_path))
    prompt = tuple(PROMPT)

    async def main():
        (expected,) = await written_alone(path, [prompt], [GREEDY])
        async with open_test_mesh(tmp_path) as mesh:
            holder = await mesh.add("holder", path, 1.0)
            asker = await mesh.add("asker", None, 0.5)
            with trio.fail_after(READY_TIMEOUT_S):
                while asker.worker is None:
                    await trio.sleep(0.05)
            await mesh.settle()
            assert await written(asker, prompt, GREEDY) == expected
            run_pipelines(asker, ((LayerRange("holder", 0, 1),),))
            assert await written(asker, prompt[::-1], GREEDY) == await written(holder, prompt[::-1], GREEDY)

    trio.run(main)


def test_the_ngram_table_stays_on_disk():
    checkpoint = Checkpoint.open(fixture_path(MOE))
    _, tensors = read_gguf(fixture_path(MOE))
    assert checkpoint.table_bytes == tensors["per_layer_token_embd.weight"][0].nbytes


@pytest.mark.parametrize("name", [MOE, DENSE])
@pytest.mark.parametrize(("pre", "expected"), [("qwen4", ["cat", "Ġ", "c", "a"]), ("qwen35", [*"catĠca"])])
def test_a_whole_word_needs_no_merges(name, pre, expected, tmp_path):
    metadata, tensors = read_gguf(fixture_path(name))
    metadata["tokenizer.ggml.pre"] = pre
    metadata["tokenizer.ggml.tokens"][-1] = "cat"
    metadata["tokenizer.ggml.token_type"][-1] = int(gguf.TokenType.NORMAL)
    checkpoint = Checkpoint.open(rewrite_gguf(tmp_path / "a.gguf", metadata, tensors))
    assert load_tokenizer(checkpoint.directory).tokenize("cat ca") == expected


def test_a_dense_model_with_ngram_embeddings_is_refused(tmp_path):
    metadata, tensors = read_gguf(fixture_path(DENSE))
    with pytest.raises(CheckpointError, match=r"qwen4exp\.ple\.layers = \[0\] is not supported"):
        Checkpoint.open(rewrite_gguf(tmp_path / "a.gguf", metadata | {"qwen4exp.ple.layers": [0]}, tensors))
