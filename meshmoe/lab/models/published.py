"""Checks that published models are served correctly: `python -m meshmoe.lab.models.published [NAME...]`.

`published.json` has the configurations of published repositories, with their sizes shrunk. (GLM-5.3-Flash's is
transformers' default configuration.) Each becomes a random checkpoint in the repository's format, with separate tensors
per expert where a quantizer wrote them so. The engine must generate the same token, with the same probability, as
transformers does in float32 with the dequantized weights.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable
from math import exp, prod
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
import trio
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.models import packers
from meshmoe.lab.models.tiny import byte_tokenizer, randomize
from meshmoe.model.architecture import Architecture, find_experts_modules, quiet_transformers
from meshmoe.model.building import BUILD_LOCK
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.config_file import load_config
from meshmoe.model.experts import dequantized_weights, plain_matrices
from meshmoe.native.matrix import dequantize, plain_matrix

_PROMPTS = ((5, 6, 7, 8, 40, 41, 42), (9, 10, 11, 12), (100, 100, 100), (7,), (30, 31, 32, 33, 34, 35))
_NEAR = 0.1
"""The largest allowed median difference in log-probability.

Quantized products round their inputs to 8 bits, which can change a router's choice between two nearly tied experts.
"""

_NUMBERS_MAX = 10_000_000
"""The most parameters that a generated checkpoint may have."""

type _Pack = Callable[[Tensor], packers.Packed]


class Outcome(NamedTuple):
    """The result for one repository.

    Attributes:
        name: The repository's name.
        model_type: The model type in its configuration.
        stored: The format of its experts.
        result: ``fast`` for the native backend, ``general`` for the transformers backend, or why it is not served.
    """

    name: str
    model_type: str
    stored: str
    result: str

    @property
    def serves(self) -> bool:
        """Whether either backend serves the model correctly."""
        return self.result in ("fast", "general")


def published() -> dict[str, dict[str, Any]]:
    """Return the configurations, by repository name."""
    found: dict[str, dict[str, Any]] = json.loads(Path(__file__).with_suffix(".json").read_text())
    return found


def try_published(name: str) -> Outcome:
    """Make a small checkpoint like a repository's, and compare the engine's output with transformers'."""
    config = published()[name]
    described = config.get("quantization_config") or config.get("text_config", {}).get("quantization_config") or {}
    stored, pack = _packer({**described, "experts": config.get("expert_dtype")}, config.pop("hf_quant", None))
    with tempfile.TemporaryDirectory(prefix="meshmoe-published-") as made:
        directory = Path(made)
        try:
            reference = _make(directory, config, pack)
            result = _compare(directory, reference)
        except CheckpointError as error:
            result = str(error).replace(f"{directory}/", "").replace(str(directory), "it")
    return Outcome(name, str(config["model_type"]), stored, result)


def _packer(described: dict[str, Any], named: str | None) -> tuple[str, _Pack | None]:
    """Return the name of a configuration's weight format, and the function that writes it (None for BF16)."""
    words = f"{named} {json.dumps(described)}".lower()
    if "nvfp4" in words or "mixed_precision" in words:
        return "NVFP4", packers.nvfp4()
    if "mxfp4" in words or described["experts"] == "fp4":
        return "MXFP4", packers.mxfp4
    if "pack-quantized" in words:
        return "INT4", packers.compressed(4, group=32)
    if "weight_block_size" in words:
        return "FP8", packers.fp8(lambda _: (128, 128), "weight_scale_inv")
    return ("FP8", packers.fp8(lambda weight: (len(weight), weight.shape[1]))) if named == "FP8" else ("BF16", None)


def _make(directory: Path, config: dict[str, Any], pack: _Pack | None) -> nn.Module:
    """Write a random checkpoint. Returns the reference model, which has the dequantized weights."""
    (directory / "config.json").write_text(json.dumps(config))
    byte_tokenizer().save_pretrained(directory)
    architecture = Architecture(load_config(directory), str(directory))
    if sum(map(prod, architecture.parameters.values())) > _NUMBERS_MAX:
        raise CheckpointError("its entry in published.json is not shrunk")
    with BUILD_LOCK, quiet_transformers(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model: Any = architecture.model_class(architecture.config).float().eval()
        randomize(model, 1)
        for parameter in model.parameters():  # round as a BF16 file does
            parameter.data = parameter.data.bfloat16().float()
        model.save_pretrained(directory)
    (directory / "config.json").write_text(json.dumps(config))
    if pack is not None:
        path = directory / "model.safetensors"
        save_file(_packed(architecture, model, load_file(path), pack), path, metadata={"format": "pt"})
    made: nn.Module = model
    return made


@torch.no_grad()
def _packed(architecture: Any, model: Any, plain: dict[str, Tensor], pack: _Pack) -> dict[str, Tensor]:
    """Quantize experts and linear layers. Returns all tensors by key, and gives `model` the dequantized weights."""
    stored: dict[str, Tensor] = {}
    experts = {f"{one.name}.": one for one in find_experts_modules(model)}
    stacked = architecture.family == "gpt_oss"
    for key, tensor in plain.items():
        parameter, pattern = architecture.resolve(key)
        owner = None if parameter is None else model.get_submodule(parameter.rpartition(".")[0])
        if parameter is not None and any(parameter.startswith(name) for name in experts):
            continue
        if (
            not stacked
            and type(owner) is nn.Linear
            and pattern is None
            and tensor.dim() == 2
            and key.endswith("_proj.weight")
        ):
            parts, means = pack(tensor.float())
            stored |= {key.removesuffix("weight") + part: one.contiguous() for part, one in parts.items()}
            owner.weight.copy_(means)
        else:
            stored[key] = tensor
    for shape, module in zip(architecture.experts, experts.values(), strict=True):
        parameters = {name: module.module.get_parameter(name) for name in shape.parameters}
        if stacked:
            stored |= _stacked(shape.name, parameters, pack)
            continue
        for index in range(module.n_experts):
            matrices = plain_matrices(shape.form, {name: whole[index] for name, whole in parameters.items()})
            meant: dict[str, Any] = {}
            for name in ("gate", "up", "down"):
                if (matrix := getattr(matrices, name)) is not None:
                    parts, means = pack(torch.from_numpy(dequantize(matrix)))
                    meant[name] = plain_matrix(means)
                    at = f"{shape.name}.{index}.{name}_proj"
                    stored |= {f"{at}.{part}": one.contiguous() for part, one in parts.items()}
                if (bias := getattr(matrices, f"{name}_bias")) is not None:
                    stored[f"{shape.name}.{index}.{name}_proj.bias"] = bias
            for name, numbers in dequantized_weights(shape.form, matrices._replace(**meant)).items():
                parameters[name][index].copy_(numbers)
    return stored


def _stacked(module: str, parameters: dict[str, nn.Parameter], pack: _Pack) -> dict[str, Tensor]:
    """Quantize a layer's experts into stacked tensors, as gpt-oss stores them."""
    stored: dict[str, Tensor] = {}
    for name, whole in parameters.items():
        if name.endswith("_bias"):
            stored[f"{module}.{name}"] = whole.data
            continue
        found = [pack(one.T.contiguous()) for one in whole]
        blocks = torch.stack([parts["weight"].view(torch.uint8) for parts, _ in found])
        stored[f"{module}.{name}_blocks"] = blocks.view(*blocks.shape[:-1], -1, 16)
        stored[f"{module}.{name}_scales"] = torch.stack([parts["scale"].view(torch.uint8) for parts, _ in found])
        whole.copy_(torch.stack([means.T for _, means in found]))
    return stored


def _compare(directory: Path, reference: Any) -> str:
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, torch.float32)
    pool = resident_pool(model, checkpoint)

    async def generate() -> list[tuple[int, float]]:
        async with open_engine(model, pool) as engine:
            return [await _first_token(engine, prompt) for prompt in _PROMPTS]

    apart = []
    for prompt, (token, logprob) in zip(_PROMPTS, trio.run(generate), strict=True):
        with torch.no_grad():
            expected = reference(input_ids=torch.tensor([prompt])).logits[0, -1].float().log_softmax(-1)
        apart.append(max(abs(float(expected[token]) - logprob), float(expected.max() - expected[token])))
    if median(apart) > _NEAR:
        return f"wrong tokens: probabilities differ from transformers' by a factor of {exp(median(apart)):.2f}"
    return "fast" if model.native is not None else "general"


async def _first_token(engine: Engine, prompt: tuple[int, ...]) -> tuple[int, float]:
    sampling = SamplingParams(max_tokens=1, ignore_eos=True, logprobs=0)
    async with engine.generate(GenerationRequest(prompt_ids=prompt, sampling=sampling)) as events:
        async for event in events:
            if isinstance(event, TokenEvent):
                return event.token_id, float(event.logprob or 0.0)
    raise AssertionError("no token")


def main() -> None:
    """Try the repositories whose names contain an argument, or all. Exits with 1 if any generates wrong tokens."""
    parts = [part.lower() for part in sys.argv[1:]] or [""]
    names = [name for name in published() if any(part in name.lower() for part in parts)]
    wrong = False
    sys.stdout.write("| repository | `model_type` | stored in | serves |\n|---|---|---|---|\n")
    for found in map(try_published, names):
        wrong = wrong or found.result.startswith("wrong tokens")
        sys.stdout.write(f"| {found.name} | `{found.model_type}` | {found.stored} | {found.result} |\n")
        sys.stdout.flush()
    sys.exit(wrong)


if __name__ == "__main__":
    main()
