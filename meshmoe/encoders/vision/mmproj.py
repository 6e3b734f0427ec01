"""Finds the vision encoder of a GGUF model, an ``mmproj`` file, and converts it once into files for transformers.

llama.cpp's converter renames tensors and permutes a few, and the tables here undo that. Settings that the file omits
are the same for all models of a family, and are mostly transformers' defaults.

A file belongs to the model whose name it contains. One without a name (``mmproj-F16.gguf``) is used only if the
directory has no other model of the same width. Quantized files are dequantized while loading. Ollama's manifests name
the file, or else the encoder is inside the model's own.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor

from meshmoe.core.checksums import file_checksum, generated_directory
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import gguf_files
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.config_file import in_utf8
from meshmoe.model.files.local import origin_of, read_record, snapshot_of
from meshmoe.model.files.names import NO_MODEL, base_name, choose_mmproj, gguf_models, is_mmproj, quantization_of
from meshmoe.model.files.ollama import projector_of
from meshmoe.model.formats.tensors import SINGLE_FILE
from meshmoe.model.gguf.files import GgufFiles, read_metadata
from meshmoe.model.gguf.matrices import gguf_matrix, is_scale, read_factor
from meshmoe.model.gguf.ollama_encoder import BundledEncoder, has_encoder
from meshmoe.model.store.manifest import cached_digest, fingerprint
from meshmoe.model.store.unit_names import MODEL_FILES, PROCESSOR_FILES, digest_of
from meshmoe.native.matrix import dequantize

_FLOATS = ("F32", "F16", "BF16")

_UNUSED = re.compile(r"\Aa\.|\Amm\.a\.|\.weight\.1\Z|\Av\.token_embd\.img_break\Z")
"""Matches tensors that are not converted: the audio encoder, the convolution for a second frame (which is merged into
the first), and Mistral's copy of the embedding of ``[IMG_BREAK]`` (which the text model has)."""


class Mmproj:
    """The metadata and tensors of an mmproj file, whose projector type is ``kind``."""

    def __init__(self, path: Path, *, is_bundled: bool = False) -> None:
        """Read the file's header. With ``is_bundled``, it is a whole model of Ollama's. Raises `CheckpointError`."""
        self.files = BundledEncoder(path) if is_bundled else GgufFiles((path,))
        self.kind = str(self.get("projector_type") or self.files.metadata.get("clip.projector_type", "mlp"))

    @property
    def path(self) -> Path:
        """The file's path."""
        return self.files.paths[0]

    def get(self, name: str) -> Any:
        """Return the metadata value ``clip.vision.NAME``, or None."""
        return self.files.metadata.get(f"clip.vision.{name}")

    def numbers(self, names: str) -> dict[str, int]:
        """Return sizes from the metadata, given their space-separated names in config.json."""
        keys = {
            "hidden_size": "embedding_length",
            "intermediate_size": "feed_forward_length",
            "out_hidden_size": "projection_dim",
            "num_heads": "attention.head_count",
            "num_attention_heads": "attention.head_count",
            "depth": "block_count",
            "num_hidden_layers": "block_count",
        }
        return {name: int(self.get(keys.get(name, name))) for name in names.split()}

    def shape(self, name: str) -> tuple[int, ...]:
        """Return a tensor's shape."""
        return self.files.tensors[name].shape

    def tensor(self, name: str) -> Tensor:
        """Read a tensor, and dequantize and scale it if necessary. Raises `CheckpointError`."""
        spec = self.files.tensors[name]
        stored = self.files.read(name)
        factor = read_factor(self.files, name)
        if spec.dtype in _FLOATS and factor == 1:
            return stored
        return torch.from_numpy(dequantize(gguf_matrix(spec, stored, factor))).view(spec.shape)

    def standard_name(self, name: str) -> str:
        """Return a tensor's name as current converters write it. Early ones swapped ``ffn_up`` and ``ffn_down``."""
        match = re.fullmatch(r"(v\.blk\.\d+\.ffn_)(up|down)(\.\w+)", name)
        if match is None:
            return name
        outputs, inputs = self.shape(f"{match[1]}down.weight")
        is_swapped = inputs == self.get("embedding_length") != outputs
        return match[1] + {"up": "down", "down": "up"}[match[2]] + match[3] if is_swapped else name


@dataclass(frozen=True, slots=True)
class _Kind:
    """How to convert one projector type.

    Attributes:
        families: Maps the model type of a text model to that of its vision model.
        marks: Maps keys of config.json to the tokens whose ids they hold.
        keys: Maps the file's tensor names to transformers', without ``weight`` or ``bias``. ``*`` is a layer number.
        config: Builds the entries of config.json other than the text configuration and the token ids.
        processor: Builds the processor's settings other than the color mean and standard deviation.
        ordered: Restores the layout that a tensor has in safetensors.
    """

    families: Mapping[str, str]
    marks: Mapping[str, str]
    keys: Mapping[str, str]
    config: Callable[[Mmproj], dict[str, Any]]
    processor: Callable[[Mmproj], dict[str, Any]]
    ordered: Callable[[Mmproj, str, Tensor], Tensor] = lambda _file, _name, tensor: tensor


def _keys(prefix: str, layers: str, whole: Mapping[str, str], of_layer: Mapping[str, str]) -> dict[str, str]:
    found = {name: f"model.{prefix}{key}" for name, key in whole.items()}
    return found | {f"v.blk.*.{name}": f"model.{prefix}{layers}.*.{key}" for name, key in of_layer.items()}


# -- Qwen3-VL, Qwen3.5, 3.6 and 3.8 ------------------------------------------------------------------------------------


def _qwen_config(file: Mmproj) -> dict[str, Any]:
    sizes = file.numbers("hidden_size intermediate_size out_hidden_size depth num_heads patch_size spatial_merge_size")
    deep = [at for at, yes in enumerate(file.get("is_deepstack_layers") or ()) if yes]
    more = {"deepstack_visual_indexes": deep} if deep else {}
    return {"vision_config": {**sizes, **more, "num_position_embeddings": file.shape("v.position_embd.weight")[0]}}


def _qwen_processor(file: Mmproj) -> dict[str, Any]:
    return {
        "image_processor_type": "Qwen2VLImageProcessor",
        "patch_size": int(file.get("patch_size")),
        "merge_size": int(file.get("spatial_merge_size")),
        "temporal_patch_size": 2,
        "size": {"shortest_edge": 256 * 256, "longest_edge": 4096 * 4096},
    }


def _both_frames(file: Mmproj, name: str, tensor: Tensor) -> Tensor:
    """Merge the two per-frame patch convolutions of the file into one over both frames."""
    return torch.stack([tensor, file.tensor(f"{name}.1")], 2) if name == "v.patch_embd.weight" else tensor


_QWEN = _Kind(
    {f"{family}_text": family for family in ("qwen3_vl", "qwen3_vl_moe", "qwen3_5", "qwen3_5_moe", "qwen4_exp")},
    {
        "image_token_id": "<|image_pad|>",
        "video_token_id": "<|video_pad|>",
        "vision_start_token_id": "<|vision_start|>",
        "vision_end_token_id": "<|vision_end|>",
    },
    _keys(
        "visual.",
        "blocks",
        {
            "v.patch_embd": "patch_embed.proj",
            "v.position_embd": "pos_embed",
            "v.post_ln": "merger.norm",
            "mm.0": "merger.linear_fc1",
            "mm.2": "merger.linear_fc2",
            "v.deepstack.*.norm": "deepstack_merger_list.*.norm",
            "v.deepstack.*.fc1": "deepstack_merger_list.*.linear_fc1",
            "v.deepstack.*.fc2": "deepstack_merger_list.*.linear_fc2",
        },
        {
            "ln1": "norm1",
            "ln2": "norm2",
            "attn_qkv": "attn.qkv",
            "attn_out": "attn.proj",
            "ffn_up": "mlp.linear_fc1",
            "ffn_down": "mlp.linear_fc2",
        },
    ),
    _qwen_config,
    _qwen_processor,
    _both_frames,
)

# -- GLM-5.3-Flash -----------------------------------------------------------------------------------------------------


def _glm_config(file: Mmproj) -> dict[str, Any]:
    return {
        "vision_config": {
            **file.numbers("hidden_size out_hidden_size depth num_heads patch_size"),
            "intermediate_size": file.shape("v.blk.0.ffn_up.weight")[0],
            "projection_intermediate_size": file.shape("mm.up.weight")[0],
            "spatial_merge_size": file.shape("mm.patch_merger.weight")[-1],
            "swiglu_limit": float(file.get("swiglu_clamp") or file.get("swiglu_limit")),  # converters differ
        }
    }


def _glm_processor(file: Mmproj) -> dict[str, Any]:
    return {
        "image_processor_type": "Glm5NextImageProcessor",
        "patch_size": int(file.get("patch_size")),
        "merge_size": file.shape("mm.patch_merger.weight")[-1],
    }


_GLM = _Kind(
    {"glm5_next_text": "glm5_next"},
    {"image_token_id": "<|image|>"},
    _keys(
        "visual.",
        "blocks",
        {
            "v.patch_embd": "patch_embed.proj",
            "v.post_ln": "post_layernorm",
            "mm.patch_merger": "downsample",
            "mm.model.fc": "merger.proj",
            "mm.post_norm": "merger.post_projection_norm",
            **{f"mm.{part}": f"merger.{part}_proj" for part in ("gate", "up", "down")},
        },
        {
            "ln1": "norm1",
            "ln2": "norm2",
            "attn_qkv": "attn.qkv",
            "attn_q_norm": "attn.q_norm",
            "attn_k_norm": "attn.k_norm",
            "attn_out": "attn.proj",
            **{f"ffn_{part}": f"mlp.{part}_proj" for part in ("gate", "up", "down")},
        },
    ),
    _glm_config,
    _glm_processor,
    _both_frames,
)

# -- Gemma 4 -----------------------------------------------------------------------------------------------------------


def _gemma_config(file: Mmproj) -> dict[str, Any]:
    names = file.files.tensors
    head_dim = file.shape("v.blk.0.attn_q_norm.weight")[0]
    return {
        "vision_config": {
            **file.numbers("hidden_size intermediate_size num_hidden_layers num_attention_heads patch_size"),
            "head_dim": head_dim,
            "num_key_value_heads": file.shape("v.blk.0.attn_k.weight")[0] // head_dim,
            "position_embedding_size": file.shape("v.position_embd.weight")[1],
            "use_clipped_linears": "v.blk.0.attn_q.input_max" in names,
            "standardize": "v.std_bias" in names,
        }
    }


def _gemma_processor(file: Mmproj) -> dict[str, Any]:
    return {
        "image_processor_type": "Gemma4ImageProcessor",
        "patch_size": int(file.get("patch_size")),
        "do_normalize": False,
    }


def _by_pixels(_file: Mmproj, name: str, tensor: Tensor) -> Tensor:
    """Turn the patch convolution into a linear layer, and clipping limits of shape ``[1]`` into scalars."""
    if name == "v.patch_embd.weight":
        return tensor.permute(0, 2, 3, 1).flatten(1)
    return tensor.reshape(()) if name.endswith(("_min", "_max")) else tensor


_GEMMA = _Kind(
    {"gemma4_text": "gemma4"},
    {"boi_token_id": "<|image>", "image_token_id": "<|image|>", "eoi_token_id": "<image|>"},
    _keys(
        "",
        "vision_tower.encoder.layers",
        {
            "mm.input_projection": "embed_vision.embedding_projection",
            "v.patch_embd": "vision_tower.patch_embedder.input_proj",
            "v.position_embd.weight": "vision_tower.patch_embedder.position_embedding_table",
            "v.std_bias": "vision_tower.std_bias",
            "v.std_scale": "vision_tower.std_scale",
        },
        {
            "ln1": "input_layernorm",
            "ln2": "pre_feedforward_layernorm",
            "attn_post_norm": "post_attention_layernorm",
            "ffn_post_norm": "post_feedforward_layernorm",
            "attn_q": "self_attn.q_proj.linear",
            "attn_k": "self_attn.k_proj.linear",
            "attn_v": "self_attn.v_proj.linear",
            "attn_out": "self_attn.o_proj.linear",
            "attn_q_norm": "self_attn.q_norm",
            "attn_k_norm": "self_attn.k_norm",
            "ffn_gate": "mlp.gate_proj.linear",
            "ffn_up": "mlp.up_proj.linear",
            "ffn_down": "mlp.down_proj.linear",
        },
    ),
    _gemma_config,
    _gemma_processor,
    _by_pixels,
)

# -- Mistral Small -----------------------------------------------------------------------------------------------------


def _pixtral_config(file: Mmproj) -> dict[str, Any]:
    names = "hidden_size intermediate_size num_hidden_layers num_attention_heads patch_size image_size"
    sizes = file.numbers(names)
    vision = {
        "model_type": "pixtral",
        "head_dim": file.shape("v.blk.0.attn_q.weight")[0] // sizes["num_attention_heads"],
        "hidden_act": "silu" if file.files.metadata.get("clip.use_silu") else "gelu",
    }
    return {
        "vision_config": {**sizes, **vision},
        "spatial_merge_size": int(file.get("spatial_merge_size") or 1),
        "multimodal_projector_bias": "mm.1.bias" in file.files.tensors,
    }


def _pixtral_processor(file: Mmproj) -> dict[str, Any]:
    side = int(file.get("patch_size"))
    return {
        "image_processor_type": "PixtralImageProcessor",
        "patch_size": {"height": side, "width": side},
        "size": {"longest_edge": int(file.get("image_size"))},
    }


def _by_halves(file: Mmproj, name: str, tensor: Tensor) -> Tensor:
    """Reorder query and key rows from interleaved RoPE pairs to pairs that are half a head apart."""
    if not re.search(r"attn_[qk]\.", name):
        return tensor
    heads = int(file.get("attention.head_count"))
    return tensor.view(heads, -1, 2, *tensor.shape[1:]).transpose(1, 2).reshape(tensor.shape)


_PIXTRAL = _Kind(
    dict.fromkeys(("llama", "mistral", "ministral3"), "mistral3"),
    {"image_token_index": "[IMG]"},
    _keys(
        "",
        "vision_tower.transformer.layers",
        {
            "mm.1": "multi_modal_projector.linear_1",
            "mm.2": "multi_modal_projector.linear_2",
            "mm.input_norm": "multi_modal_projector.norm",
            "mm.patch_merger": "multi_modal_projector.patch_merger.merging_layer",
            "v.pre_ln": "vision_tower.ln_pre",
            "v.patch_embd": "vision_tower.patch_conv",
        },
        {
            "ln1": "attention_norm",
            "ln2": "ffn_norm",
            "attn_q": "attention.q_proj",
            "attn_k": "attention.k_proj",
            "attn_v": "attention.v_proj",
            "attn_out": "attention.o_proj",
            "ffn_gate": "feed_forward.gate_proj",
            "ffn_up": "feed_forward.up_proj",
            "ffn_down": "feed_forward.down_proj",
        },
    ),
    _pixtral_config,
    _pixtral_processor,
    _by_halves,
)

# -- SmolVLM -----------------------------------------------------------------------------------------------------------


def _idefics_config(file: Mmproj) -> dict[str, Any]:
    names = "hidden_size num_hidden_layers num_attention_heads patch_size image_size"
    # Early files have a wrong feed_forward_length, so the width comes from a tensor.
    width = file.shape(file.standard_name("v.blk.0.ffn_up.weight"))[0]
    sizes = file.numbers(names) | {"intermediate_size": width}
    return {"vision_config": sizes, "scale_factor": int(file.get("projector.scale_factor"))}


def _idefics_processor(file: Mmproj) -> dict[str, Any]:
    across = int(file.get("image_size")) // int(file.get("patch_size")) // int(file.get("projector.scale_factor"))
    longest_edge = file.get("preproc_image_size")
    return {
        "image_processor_type": "Idefics3ImageProcessor",
        "do_image_splitting": bool(longest_edge),  # without that size, llama.cpp encodes the image as one tile
        "size": {"longest_edge": int(longest_edge or file.get("image_size"))},
        "max_image_size": {"longest_edge": int(file.get("image_size"))},
        "image_seq_len": across**2,
    }


_IDEFICS = _Kind(
    {"llama": "idefics3"},
    {"image_token_id": "<image>"},
    _keys(
        "",
        "vision_model.encoder.layers",
        {
            "mm.model.fc": "connector.modality_projection.proj",
            "v.patch_embd": "vision_model.embeddings.patch_embedding",
            "v.position_embd": "vision_model.embeddings.position_embedding",
            "v.post_ln": "vision_model.post_layernorm",
        },
        {
            "ln1": "layer_norm1",
            "ln2": "layer_norm2",
            "attn_q": "self_attn.q_proj",
            "attn_k": "self_attn.k_proj",
            "attn_v": "self_attn.v_proj",
            "attn_out": "self_attn.out_proj",
            "ffn_up": "mlp.fc1",
            "ffn_down": "mlp.fc2",
        },
    ),
    _idefics_config,
    _idefics_processor,
)

_KINDS = {
    "qwen3vl_merger": _QWEN,
    "glm5v": _GLM,
    "glm5next": _GLM,
    "gemma4v": _GEMMA,
    "pixtral": _PIXTRAL,
    "idefics3": _IDEFICS,
}
"""The supported projectors, by the file's ``projector_type``. Converters have two names for GLM-5.3-Flash's."""


def find_mmproj(source: Checkpoint) -> Mmproj | None:
    """Find the vision encoder of a GGUF model. Returns None if there is none of the right width.

    Raises:
        CheckpointError: The file is damaged or of an unsupported type, or it is unclear which file is the model's.
    """
    if not isinstance(source.files, GgufFiles):
        return None
    text = _read(source.config_directory / "config.json")
    model = source.files.paths[0]
    path = _ollamas_projector(model) or _mmproj_path(model, text["hidden_size"])
    if path is None and not has_encoder(source.files):
        return None
    found = Mmproj(path or model, is_bundled=path is None)
    kind = _KINDS.get(found.kind)
    if kind is None or text["model_type"] not in kind.families:
        raise CheckpointError(
            f"this model's vision encoder is not supported: {found.path.name} is of the type {found.kind}"
        )
    return found


def mmproj_digest(source: Checkpoint, cache_dir: Path) -> bytes:
    """Return the digest of a GGUF model's mmproj file, which is cached. It is empty without a usable one."""
    with suppress(CheckpointError, OSError):
        if (found := find_mmproj(source)) is not None:
            found.files.close()
            if found.path != source.files.paths[0]:
                prints = str(found.path.resolve()), fingerprint([found.path]), "checksum"
                return digest_of(cached_digest(cache_dir / "encoders", prints, partial(file_checksum, found.path)))
    return b""


def _ollamas_projector(model: Path) -> Path | None:
    """Return the projector layer of a model in Ollama's store, or of one that was pulled from its registry."""
    origin = origin_of(model.parent)
    pulled = model.with_name(f"mmproj-{model.name}")
    return pulled if origin is not None and origin.is_in_library and pulled.is_file() else projector_of(model)


def _mmproj_path(model: Path, hidden_size: int) -> Path | None:
    """Select the mmproj file that was downloaded with a model, or else the one that `choose_mmproj` picks."""
    for names in read_record(model.parent).values():
        paths = [model.with_name(name) for name in names if is_mmproj(name)]
        if model.name in names and paths and paths[0].is_file() and _has_width(paths[0], hidden_size):
            return paths[0]
    directory = model.absolute().parent
    files = []
    with suppress(OSError):  # a directory that cannot be listed
        files += gguf_files(model.parent)
        # Repositories keep a split model in a directory named after its quantization, and the mmproj file above it.
        is_subfolder = quantization_of(directory.name) == directory.name or snapshot_of(model) == directory.parent
        if is_subfolder and not any(is_mmproj(file.name) for file in files):
            files += gguf_files(directory.parent)
    paths_of = {file.name: file for file in files}
    mmprojs = [name for name, path in paths_of.items() if is_mmproj(name) and _has_width(path, hidden_size)]
    if not mmprojs:
        return None
    models = gguf_models([name for name in paths_of if not NO_MODEL.search(name)]).values()
    others = {base_name(shards[0]): shards[0] for shards in models if base_name(shards[0]) != base_name(model.name)}
    rivals = [name for name in others.values() if name in paths_of and _has_width(paths_of[name], hidden_size)]
    is_cached = any(part.startswith("models--") for part in directory.parts)  # one repository, in the hub's cache
    chosen = choose_mmproj(model.name, rivals, mmprojs, published=is_cached)
    return None if chosen is None else paths_of[chosen]


def _has_width(path: Path, hidden_size: int) -> bool:
    """Return whether a text model or a projector has this hidden size. An unreadable file might, so it counts."""
    metadata = read_metadata(path, vocabulary=False)
    own = metadata.get(f"{metadata.get('general.architecture')}.embedding_length")
    return not metadata or metadata.get("clip.vision.projection_dim", own) == hidden_size


def encoder_directory(file: Mmproj, source: Checkpoint) -> Path:
    """Return a directory with the encoder as a Hugging Face checkpoint, converting the file on first use.

    Raises:
        CheckpointError: The file is damaged, or the directory cannot be written.
    """
    directory = source.directory / f"tower-{digest_of(repr(fingerprint([file.path])).encode()).hex()}"
    try:
        generated_directory(directory, partial(_write, file, source.directory))
    except OSError as error:
        raise CheckpointError(f"{source.directory} cannot be written: {error.strerror}") from error
    return directory


def _write(file: Mmproj, small: Path, directory: Path) -> None:
    kind = _KINDS[file.kind]
    for name in MODEL_FILES:
        if (small / name).is_file():
            shutil.copyfile(small / name, directory / name)
    with in_utf8(small) as readable:
        text = _read(readable / "config.json")
    if text["model_type"] == "gemma4_text" and not text.get("hidden_size_per_layer_input"):
        text["use_bidirectional_attention"] = "vision"  # all but the small models, E2B and E4B
    ids = {token["content"]: token["id"] for token in _read(small / "tokenizer.json")["added_tokens"]}
    try:
        config = {
            "model_type": kind.families[text["model_type"]],
            "text_config": text,
            **{entry: ids[mark] for entry, mark in kind.marks.items()},
            **kind.config(file),
        }
        colors = {"image_mean": file.get("image_mean"), "image_std": file.get("image_std")}
        processor = kind.processor(file) | colors
        tensors = {
            _key_of(file.standard_name(name), kind.keys, config): kind.ordered(file, name, file.tensor(name))
            for name in file.files.tensors
            if not _UNUSED.search(name) and not is_scale(name, file.files.tensors)
        }
    except (KeyError, TypeError, ValueError) as error:
        raise CheckpointError(f"{file.path}: {error} is missing or unknown; download it again") from error
    (directory / "config.json").write_text(json.dumps(config), encoding="utf-8")
    (directory / PROCESSOR_FILES[0]).write_text(json.dumps(processor), encoding="utf-8")
    if (count := processor.pop("image_seq_len", None)) is not None:
        whole = {"processor_class": "Idefics3Processor", "image_processor": processor, "image_seq_len": count}
        (directory / PROCESSOR_FILES[1]).write_text(json.dumps(whole), encoding="utf-8")
    save_file({key: one.contiguous() for key, one in tensors.items()}, directory / SINGLE_FILE, {"format": "pt"})


def _key_of(name: str, keys: Mapping[str, str], config: dict[str, Any]) -> str:
    """Return transformers' name for a tensor. Raises `KeyError` for an unknown one."""
    if name in keys:
        return keys[name]
    part, _, what = name.rpartition(".")
    number = ""
    if match := re.search(r"(?<=\.blk\.)\d+|(?<=\.deepstack\.)\d+", part):
        number = match[0]
        part = f"{part[: match.start()]}*{part[match.end() :]}"
    if "deepstack" in part:  # transformers numbers these consecutively, the file by their layers
        number = str(config["vision_config"]["deepstack_visual_indexes"].index(int(number)))
    key = keys[part].replace("*", number)
    # Clipping limits belong to the module that wraps the linear layer.
    return f"{key if what in ('weight', 'bias') else key.removesuffix('.linear')}.{what}"


def _read(path: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
    return found
