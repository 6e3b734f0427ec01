"""Large random checkpoints for measuring kernels and memory, written shard by shard.

The weights are meaningless, but hidden states keep their scale and routing is spread over the experts. So speed and
memory use are those of a real model of the same shape.

Generating random numbers takes longer than writing them, so several shards are generated at once: one per core, as far
as they fit in a quarter of the free memory. Each shard has its own seed, so the files do not depend on that number.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor
from transformers import AutoModelForCausalLM, Qwen3MoeConfig
from transformers.core_model_loading import revert_weight_conversion

from meshmoe.core.resources import cores, memory
from meshmoe.lab.models.tiny import byte_tokenizer
from meshmoe.model.architecture import quiet_transformers
from meshmoe.model.building import BUILD_LOCK
from meshmoe.model.formats.tensors import INDEX_FILE, SINGLE_FILE
from meshmoe.model.store.source import Progress
from meshmoe.model.store.unit_names import MODEL_FILES

_WEIGHT_GAIN = 0.6
_ROUTER_GAIN = 3.0

_SHARDS_MAX = 1 << 16
"""The distance between the shard seeds of consecutive model seeds, so that no two models share a shard."""


@dataclass(frozen=True)
class BenchShape:
    """A ``qwen3_moe`` model. With the defaults, it has 1.67 billion parameters, or 3.1 GiB in bfloat16.

    Attributes:
        hidden: The hidden size.
        layers: Number of layers, all of which have experts.
        heads: Number of query heads.
        kv_heads: Number of KV heads.
        head_dim: The size of a head.
        experts: Number of experts per layer.
        top_k: Number of experts that a token is routed to.
        expert_width: An expert's intermediate size.
        vocab: The vocabulary size; at least 288 unless a tokenizer is given.
        context: The longest sequence, in tokens.
        tied: Whether the head shares the embedding's weights.
        dtype: The dtype of the weights.
    """

    hidden: int = 1024
    layers: int = 16
    heads: int = 16
    kv_heads: int = 8
    head_dim: int = 64
    experts: int = 64
    top_k: int = 8
    expert_width: int = 512
    vocab: int = 4096
    context: int = 4096
    tied: bool = True
    dtype: torch.dtype = torch.bfloat16

    def build(self) -> Any:
        """Build the transformers model on the meta device, which takes no memory for weights."""
        with BUILD_LOCK, quiet_transformers(), torch.device("meta"):
            auto: Any = AutoModelForCausalLM
            return auto.from_config(self._config(), dtype=self.dtype)

    def _config(self) -> Any:
        config_class: Any = Qwen3MoeConfig
        return config_class(
            vocab_size=self.vocab,
            hidden_size=self.hidden,
            intermediate_size=2 * self.hidden,
            num_hidden_layers=self.layers,
            num_attention_heads=self.heads,
            num_key_value_heads=self.kv_heads,
            head_dim=self.head_dim,
            num_experts=self.experts,
            num_experts_per_tok=self.top_k,
            moe_intermediate_size=self.expert_width,
            norm_topk_prob=True,
            tie_word_embeddings=self.tied,
            max_position_embeddings=self.context,
            pad_token_id=0,
            bos_token_id=1,
            eos_token_id=2,
            dtype=self.dtype,
        )


def make_bench_checkpoint(
    directory: Path,
    shape: BenchShape,
    *,
    seed: int = 0,
    tokenizer_from: Path | None = None,
    progress: Progress | None = None,
) -> Path:
    """Write a random model with one shard per layer, using at most a quarter of the free memory.

    Args:
        directory: Where to write it; created if necessary.
        shape: The model's sizes.
        seed: Seed for the weights. The same seed gives the same files.
        tokenizer_from: A checkpoint whose tokenizer files are copied; None for one token per byte.
        progress: Called with the number of bytes written so far.

    Returns:
        `directory`.
    """
    directory.mkdir(parents=True, exist_ok=True)
    model = shape.build()
    shards = _shards(model)
    model.config.architectures = [type(model).__name__]
    model.config.dtype = shape.dtype
    model.config.save_pretrained(directory)
    if tokenizer_from is None:
        byte_tokenizer().save_pretrained(directory)
    else:
        for name in sorted(MODEL_FILES - {"config.json"}):
            if (tokenizer_from / name).is_file():
                shutil.copyfile(tokenizer_from / name, directory / name)
    weight_map: dict[str, str] = {}
    total_bytes = 0
    stem = SINGLE_FILE.removesuffix(".safetensors")

    def write(number: int) -> tuple[str, list[str], int]:
        generator = torch.Generator().manual_seed(seed * _SHARDS_MAX + number)
        drawn = {name: _draw(name, empty, generator) for name, empty in shards[number].items()}
        tensors = revert_weight_conversion(model, drawn)  # as the family's checkpoints have them
        name = f"{stem}-{number + 1:05d}-of-{len(shards):05d}.safetensors"
        save_file(tensors, directory / name, metadata={"format": "pt"})
        return name, list(tensors), sum(tensor.nbytes for tensor in tensors.values())

    with _one_thread_each(), ThreadPoolExecutor(_shards_at_once(max(map(_size_bytes, shards)))) as pool:
        for done in as_completed([pool.submit(write, number) for number in range(len(shards))]):
            name, keys, size_bytes = done.result()
            weight_map.update(dict.fromkeys(keys, name))
            total_bytes += size_bytes
            if progress is not None:
                progress(total_bytes)
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    (directory / INDEX_FILE).write_text(json.dumps(index, indent=1, sort_keys=True))
    return directory


def _shards_at_once(shard_bytes: int) -> int:
    return int(max(1, min(cores(), memory().available_bytes // 4 // shard_bytes)))


@contextmanager
def _one_thread_each() -> Iterator[None]:
    """Keep torch from starting its own threads inside the workers that generate shards."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _shards(model: Any) -> list[dict[str, Tensor]]:
    """Return meta tensors by shard: one shard per layer, and a last one for the embedding, norm and head."""
    layers = model.config.num_hidden_layers
    shards: list[dict[str, Tensor]] = [{} for _ in range(layers + 1)]
    for name, empty in model.state_dict().items():
        _, _, rest = name.partition(".layers.")
        shards[int(rest.partition(".")[0]) if rest else layers][name] = empty
    if model.config.tie_word_embeddings:
        del shards[-1]["lm_head.weight"]
    return shards


def _size_bytes(tensors: dict[str, Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors.values())


def _draw(name: str, empty: Tensor, generator: torch.Generator) -> Tensor:
    """Fill a tensor: matrices with noise, biases with 0, norms and the like with 1."""
    if empty.dim() < 2:
        return torch.full(empty.shape, float("bias" not in name), dtype=empty.dtype)
    drawn = torch.empty(empty.shape, dtype=empty.dtype)
    gain = _WEIGHT_GAIN / empty.shape[-1] ** 0.5
    if name.endswith("mlp.gate.weight"):
        gain *= _ROUTER_GAIN
    for matrix in drawn.view(-1, *empty.shape[-2:]):
        matrix.copy_(torch.randn(matrix.shape, generator=generator).mul_(gain))
    return drawn
