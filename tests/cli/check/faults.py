"""Copies of a trained Llama-like checkpoint, each with one fault of the kind that a loader or a download can have."""

import json
import shutil
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

_LLAMA3_TEMPLATE = (
    "{% for message in messages %}<|start_header_id|>{{ message.role }}<|end_header_id|>\n\n{{ message.content }}"
    "<|eot_id|>{% endfor %}<|start_header_id|>assistant<|end_header_id|>\n\n"
)
_GEMMA_TEMPLATE = (
    "{% for message in messages %}<start_of_turn>{{ message.role }}\n{{ message.content }}<end_of_turn>\n{% endfor %}"
    "<start_of_turn>model\n"
)
_MISTRAL_TEMPLATE = "{% for message in messages %}[INST] {{ message.content }} [/INST]{% endfor %}"


def _setting(file, **values):
    def plant(directory):
        path = directory / file
        path.write_text(json.dumps(json.loads(path.read_text()) | values))

    return plant


def _weights(change):
    def plant(directory):
        path = directory / "model.safetensors"
        tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
        change(tensors)
        path.unlink()
        save_file(tensors, path, {"format": "pt"})

    return plant


def _swap_gate_and_up(tensors):
    for gate in [name for name in tensors if "gate_proj" in name]:
        up = gate.replace("gate_proj", "up_proj")
        tensors[gate], tensors[up] = tensors[up], tensors[gate]


def _shuffle_a_middle_layer(tensors):
    """The values keep their distribution, as when a layer is read in the wrong order."""
    generator = torch.Generator().manual_seed(0)
    for name, tensor in tensors.items():
        if ".layers.15." in name and tensor.dim() == 2:
            tensors[name] = tensor.flatten()[torch.randperm(tensor.numel(), generator=generator)].view(tensor.shape)


FAULTS = {
    "RoPE base too low": _setting("config.json", rope_theta=10_000),
    "RoPE base too high": _setting("config.json", rope_theta=1_000_000),
    "gate and up swapped": _weights(_swap_gate_and_up),
    "damaged layer": _weights(_shuffle_a_middle_layer),
    "Llama 3's template": _setting("tokenizer_config.json", chat_template=_LLAMA3_TEMPLATE),
    "Gemma's template": _setting("tokenizer_config.json", chat_template=_GEMMA_TEMPLATE),
    "Mistral's template": _setting("tokenizer_config.json", chat_template=_MISTRAL_TEMPLATE),
}


def with_fault(source: Path, fault: str, directory: Path) -> Path:
    """Copy a checkpoint into a new directory, and plant one of `FAULTS`."""
    directory.mkdir()
    for path in source.iterdir():
        if path.suffix in (".json", ".txt", ".safetensors") and not path.name.startswith((".", "meshmoe")):
            shutil.copyfile(path, directory / path.name)
    FAULTS[fault](directory)
    return directory
