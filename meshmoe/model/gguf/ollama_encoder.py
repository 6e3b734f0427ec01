"""Reads the vision encoder inside one of Ollama's GGUF files as the ``mmproj`` file that llama.cpp would write."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from meshmoe.core.errors import CheckpointError
from meshmoe.model.formats.tensors import TensorFiles, TensorSpec
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.model.gguf.matrices import gguf_matrix
from meshmoe.model.gguf.ollama import Shapes
from meshmoe.native.matrix import dequantize

_PROJECTORS = {
    **dict.fromkeys(("qwen35", "qwen35moe", "qwen3vl", "qwen3vlmoe"), "qwen3vl_merger"),
    "gemma4": "gemma4v",
    "mistral3": "pixtral",
}
"""The projector type of each architecture whose encoder is supported."""

_NAMES = {
    "qwen3vl_merger": {
        "v.pos_embed.": "v.position_embd.",
        "v.patch_embed.": "v.patch_embd.",
        "v.merger.norm.": "v.post_ln.",
        "v.merger.linear_fc1.": "mm.0.",
        "v.merger.linear_fc2.": "mm.2.",
        ".mlp.linear_fc1.": ".ffn_up.",
        ".mlp.linear_fc2.": ".ffn_down.",
        ".linear_fc": ".fc",
        ".norm1.": ".ln1.",
        ".norm2.": ".ln2.",
    },
    "gemma4v": {"model.vision_tower.": "v."},
    "pixtral": {
        "v.patch_conv.": "v.patch_embd.",
        "v.encoder_norm.": "v.pre_ln.",
        ".attn_output.": ".attn_out.",
        ".attn_norm.": ".ln1.",
        ".ffn_norm.": ".ln2.",
        "mm.linear_": "mm.",
        ".merging_layer.": ".",
        "mm.norm.": "mm.input_norm.",
    },
}
"""By projector type: parts of Ollama's tensor names, and llama.cpp's. They are replaced in this order."""

_COLORS = {
    "qwen3vl_merger": ([0.5] * 3, [0.5] * 3),
    "gemma4v": ([0.0] * 3, [1.0] * 3),
    "pixtral": ([0.48145466, 0.4578275, 0.40821073], [0.26862954, 0.26130258, 0.27577711]),
}
"""The means and standard deviations for files that state none."""

_ENCODER_TENSOR = re.compile(r"(?:v|mm|model\.vision_tower)\.(?!a\.|clamp_data\Z)")
"""Leaves out the audio projector, and Ollama's second copy of Gemma's clipping limits."""

_DEEPSTACK = re.compile(r"(?<=\Av\.deepstack)_merger\.(\d+)")
_PATCHES = "v.patch_embd.weight"


def has_encoder(files: GgufFiles) -> bool:
    """Return whether a model's own file has a vision encoder."""
    architecture = files.metadata["general.architecture"]
    return files.from_ollama and bool(files.metadata.get(f"{architecture}.vision.block_count"))


class _StoredEncoder(GgufFiles):
    """The encoder's metadata and tensors under llama.cpp's names, with the tensors still in Ollama's layout."""

    def _translate_metadata(self, metadata: dict[str, Any], shapes: Shapes, origin: str) -> dict[str, Any]:
        architecture = metadata["general.architecture"]
        if (kind := _PROJECTORS.get(architecture)) is None:
            raise CheckpointError(f"this model's vision encoder is not supported: it is Ollama's for {architecture}")
        prefix = f"{architecture}.vision."
        vision = {key.removeprefix(prefix): value for key, value in metadata.items() if key.startswith(prefix)}
        vision["projector_type"] = kind
        vision["projection_dim"] = metadata[f"{architecture}.embedding_length"]
        vision.setdefault("spatial_merge_size", metadata.get(f"{architecture}.spatial_merge_size", 2))
        for key, usual in zip(("image_mean", "image_std"), _COLORS[kind], strict=True):
            vision[key] = vision.get(key) or usual
        if widening := shapes.get("v.blk.0.mlp.linear_fc1.weight"):
            vision["feed_forward_length"] = widening[0]
        deep = vision.setdefault("deepstack_visual_indexes", [])
        vision["is_deepstack_layers"] = [layer in deep for layer in range(vision["block_count"])]
        found = {f"clip.vision.{key}": value for key, value in vision.items()}
        return found | {"general.architecture": "clip", "clip.use_silu": kind == "pixtral"}

    def _translate_name(self, name: str) -> str | None:
        if not _ENCODER_TENSOR.match(name):
            return None
        for ollamas, usual in _NAMES[self.metadata["clip.vision.projector_type"]].items():
            name = name.replace(ollamas, usual)
        layers = self.metadata["clip.vision.deepstack_visual_indexes"]
        return _DEEPSTACK.sub(lambda found: f".{layers[int(found[1])]}", name)


class BundledEncoder(TensorFiles):
    """The vision encoder in a file for which `has_encoder` is true. Its tensors can only be `read` whole.

    Attributes:
        metadata: That of an ``mmproj`` file.
    """

    def __init__(self, path: Path) -> None:
        """Read the file's header. Raises `CheckpointError` if the encoder is incomplete or not supported."""
        self._rebuilt: dict[str, Callable[[], Tensor]] = {}
        try:
            self._stored = _StoredEncoder((path,), vocabulary=False)
            self.paths = self._stored.paths
            self.metadata: Mapping[str, Any] = self._stored.metadata
            self.places = self._stored.places
            self._open_files = self._stored._open_files
            self.tensors = dict(self._stored.tensors)
            if self.metadata["clip.vision.projector_type"] == "qwen3vl_merger":
                self._plan_qwen()
            elif self.metadata["clip.vision.projector_type"] == "pixtral":
                self._plan_pixtral()
        except (LookupError, TypeError, ValueError) as error:
            raise CheckpointError(f"{path}: its vision encoder is incomplete ({error}); download it again") from None

    def read(self, key: str) -> Tensor:
        """Read a tensor in llama.cpp's layout. Raises `CheckpointError`."""
        return self._rebuilt[key]() if key in self._rebuilt else self._stored.read(key)

    def _plan_qwen(self) -> None:
        """Ollama splits queries, keys and values, and keeps the patch convolution of both frames in one tensor."""
        for name in [name for name in self.tensors if ".attn_q." in name]:
            parts = [name.replace(".attn_q.", f".attn_{part}.") for part in "qkv"]
            rows, *rest = self.tensors[name].shape
            for part in parts:
                del self.tensors[part]
            self._rebuild(name.replace(".attn_q.", ".attn_qkv."), (3 * rows, *rest), partial(self._stacked, parts))
        rows, _, height, width = self.tensors[_PATCHES].shape
        for frame, name in enumerate((_PATCHES, f"{_PATCHES}.1")):
            self._rebuild(name, (rows // 3, 3, height, width), partial(self._frame, frame))

    def _plan_pixtral(self) -> None:
        """Ollama leaves the RoPE pairs of queries and keys half a head apart."""
        for name, spec in list(self.tensors.items()):
            if ".attn_q." in name or ".attn_k." in name:
                self._rebuild(name, spec.shape, partial(self._interleaved, name))

    def _rebuild(self, name: str, shape: tuple[int, ...], build: Callable[[], Tensor]) -> None:
        self.tensors[name] = TensorSpec("F32", shape)
        self._rebuilt[name] = build

    def _numbers(self, name: str) -> Tensor:
        spec = self._stored.tensors[name]
        stored = self._stored.read(name)
        if stored.is_floating_point():
            return stored.float()
        return torch.from_numpy(dequantize(gguf_matrix(spec, stored))).view(spec.shape)

    def _stacked(self, names: list[str]) -> Tensor:
        return torch.cat([self._numbers(name) for name in names])

    def _frame(self, frame: int) -> Tensor:
        return self._numbers(_PATCHES)[:, frame].reshape(self.tensors[_PATCHES].shape)

    def _interleaved(self, name: str) -> Tensor:
        tensor = self._numbers(name)
        heads = self.metadata["clip.vision.attention.head_count"]
        return tensor.view(heads, 2, -1, *tensor.shape[1:]).transpose(1, 2).reshape(tensor.shape)
