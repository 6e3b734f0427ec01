"""Tiny checkpoints with a layer that guesses tokens, as published ones have it."""

from __future__ import annotations

from pathlib import Path

import gguf
import torch
from safetensors.torch import load_file, save_file
from transformers import Gemma4AssistantConfig, Gemma4AssistantForCausalLM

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


def make_assistant(config, directory: Path, **changes: object):
    """Save a random assistant for a Gemma 4 configuration, and return it."""
    text = config.to_dict() | {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 3}
    text |= {"enable_moe_block": False, "use_double_wide_mlp": False, "num_kv_shared_layers": 3}
    text |= {"hidden_size_per_layer_input": 0, "vocab_size_per_layer_input": 0}
    text["layer_types"] = ["sliding_attention", "sliding_attention", "full_attention"]
    whole = config.per_layer_config[config.layer_types.index("full_attention")]
    text["per_layer_config"] = {2: {"head_dim": whole.head_dim, "num_key_value_heads": whole.num_key_value_heads}}
    text.pop("kv_sharing_modes", None)
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(3)
        settings = {"backbone_hidden_size": config.hidden_size} | changes
        assistant = Gemma4AssistantForCausalLM(Gemma4AssistantConfig(text_config=text, **settings)).eval()
        for tensor in assistant.state_dict().values():
            tensor.normal_(0, tensor.shape[-1] ** -0.5) if tensor.dim() > 1 else tensor.uniform_(0.3, 0.9)
        for layer in assistant.model.layers:  # sharp attention would magnify every rounding error
            layer.self_attn.q_norm.weight /= 12
    assistant.save_pretrained(directory)
    return assistant


def write_tensors(writer: gguf.GGUFWriter, tensors: dict) -> Path:
    """Finish a GGUF file with the tensors ``name: (array, type)``."""
    path = writer.path
    for name, (data, kind) in tensors.items():
        writer.add_tensor(name, data, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def assistant_as_gguf(assistant, path: Path, weights: str = "Q8_0") -> Path:
    """Write an assistant under the names that the gguf library gives to Gemma 4's tensors."""
    names, tensors = gguf.get_tensor_name_map(gguf.MODEL_ARCH.GEMMA4, 3), {}
    for key, tensor in assistant.state_dict().items():
        name = names.get_name(key, (".weight",)) or f"nextn.{key}"
        kind = gguf.GGMLQuantizationType[weights if tensor.dim() > 1 else "F32"]
        if key != "lm_head.weight":
            tensors[name.removesuffix(".weight") + ".weight"] = gguf.quantize(tensor.numpy(), kind), kind
    writer = gguf.GGUFWriter(path, "gemma4-assistant")
    writer.add_sliding_window_pattern([True, True, False])
    return write_tensors(writer, tensors)


def split_off_mtp(whole: Path, directory: Path, layers: int) -> tuple[Path, Path]:
    """Split a GGUF model as llama.cpp's converter does with ``--no-mtp`` and ``--mtp``. Returns the two files."""
    directory.mkdir(exist_ok=True)
    reader, layer, paths = gguf.GGUFReader(whole), f"blk.{layers}.", []
    for name in ("tiny-Q4_0.gguf", "mtp-tiny-Q8_0.gguf"):
        writer = gguf.GGUFWriter(directory / name, reader.fields["general.architecture"].contents())
        for key, field in reader.fields.items():
            if not key.startswith("GGUF.") and key != "general.architecture":
                writer.add_key_value(key, field.contents(), field.types[0], field.types[-1])
        wanted = [
            one
            for one in reader.tensors
            if not one.name.startswith("blk.") or one.name.startswith(layer) == name.startswith("mtp-")
        ]
        paths.append(write_tensors(writer, {one.name: (one.data, one.tensor_type) for one in wanted}))
    return paths[0], paths[1]
