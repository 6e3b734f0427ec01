"""Tiny checkpoints with a layer that guesses tokens, as published ones have it."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

from meshmoe.lab.models.tiny import make_tiny_checkpoint

JOINING = ("fc", "pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")
"""What Qwen calls the tensors beside the layer's own, and in the same order what DeepSeek and GLM do."""
OTHERS = ("eh_proj", "enorm", "hnorm", "shared_head.norm")


def make_with_mtp(family: str, directory: Path, *, alike: float = 0.0, **options: object) -> Path:
    """A tiny checkpoint with such a layer: like the last one, but for its numbers.

    Args:
        family: See `make_tiny_checkpoint`.
        directory: The same.
        alike: How much of a token's hidden state the layer's input has beside noise.
        options: The same.
    """
    make_tiny_checkpoint(family, directory, **options)  # type: ignore[arg-type]
    tensors = load_file(directory / "model.safetensors")
    rng = torch.Generator().manual_seed(8)
    layers = 1 + max(int(key.split(".")[2]) for key in tensors if key.startswith("model.layers."))
    last, wide = f"model.layers.{layers - 1}.", len(tensors["model.norm.weight"])
    qwen = family.startswith("qwen")
    before, rest = ("mtp.layers.0.", "mtp.") if qwen else (f"model.layers.{layers}.",) * 2
    own = {before + key.removeprefix(last): tensor for key, tensor in tensors.items() if key.startswith(last)}
    for key, tensor in own.items():
        own[key] = tensor[..., torch.randperm(tensor.shape[-1], generator=rng)].contiguous()
    joining = torch.cat([torch.zeros(wide, wide), alike * torch.eye(wide)], 1)
    joining += torch.randn(wide, 2 * wide, generator=rng) / wide**0.5
    norms = [tensors["model.norm.weight"] + 0.1 * torch.randn(wide, generator=rng) for _ in range(3)]
    dtype = tensors["model.norm.weight"].dtype
    for name, tensor in zip(JOINING if qwen else OTHERS, (joining, *norms), strict=True):
        own[f"{rest}{name}.weight"] = tensor.to(dtype)
    save_file(tensors | own, directory / "model.safetensors", {"format": "pt"})
    return directory
