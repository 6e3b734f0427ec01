"""Finds the weights with which a model drafts its own tokens: its MTP layer, or the assistant of a Gemma 4 model.

They are in the model's own files, in an ``mtp-*.gguf`` file near a GGUF model, or in a store that has received them
from a peer. The output does not depend on them, so they are not part of the model's digest.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import torch

from meshmoe.core.errors import CheckpointError, WireError
from meshmoe.core.files import gguf_files
from meshmoe.model.checkpoint import Checkpoint, is_assistant
from meshmoe.model.config_file import load_config
from meshmoe.model.files.local import has_safetensors, snapshot_of
from meshmoe.model.files.names import NO_MODEL, choose_drafter, choose_mtp, is_drafter, is_mtp, quantization_of, stem_of
from meshmoe.model.formats.quantization import WEIGHT, Quantization, is_needless, owners_of_unknown, split_key
from meshmoe.model.formats.tensors import DTYPES, Excerpt, TensorFiles
from meshmoe.model.gguf.files import UNSUPPORTED_DRAFTERS, GgufFiles, find_gguf
from meshmoe.model.gguf.matrices import gguf_matrix, read_factor, scale_key
from meshmoe.model.store.side_unit import SideUnit, open_side_unit, verify_side_unit
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import MTP_NAME
from meshmoe.native.matrix import FLOATS, StoredMatrix

_SLIDING = "sliding"

_MTP_KEY = re.compile(r"(?:^|\.)(?:mtp|nextn|eh_proj)\.")
"""Matches tensors of an MTP layer in any family's naming."""

_UNSUPPORTED = "DFlash, DSpark and EAGLE-3 drafters are not supported"

HIDDEN_JOINING = "mtp.fc_hidden.weight"
"""Qwen4's safetensors store `MtpNames.joining` in two halves. This is the one for the hidden state."""


class MtpNames(NamedTuple):
    """The names of an MTP layer's tensors in a checkpoint.

    Attributes:
        layer: The prefix of the tensors that every layer has.
        joining: The matrix that projects an embedding and a hidden state to one hidden state.
        embedding_norm: The norm applied to the embedding before that projection.
        hidden_norm: The norm applied to the hidden state before that projection.
        norm: The norm before the output head. In Qwen4 it is part of a hyper-connection; see `gated_keys`.
    """

    layer: str
    joining: str
    embedding_norm: str
    hidden_norm: str
    norm: str


_QWEN = ("fc", "pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")
_DEEPSEEK = ("eh_proj", "enorm", "hnorm", "shared_head.norm")
_GGUF = ("nextn.eh_proj", "nextn.enorm", "nextn.hnorm", "nextn.shared_head_norm")
_QWEN4 = ("fc_embedding", "pre_fc_norm_embedding", "pre_fc_norm_hidden", "hyper_connection_mixer.hc_norm")
_GGUF_QWEN4 = (*_GGUF[:3], "nextn.hc_head_norm")
_COPIES = ("embed_tokens.", "shared_head.head.", "nextn.")
"""Prefixes within the layer of the tensors that repeat the model's embedding and head, or that `MtpNames` lists."""


class MtpFiles(NamedTuple):
    """The tensors of an MTP layer or of an assistant.

    Attributes:
        files: The tensors, under their published keys.
        origin: Where they are, for messages.
        sliding: For an assistant, whether each of its layers has a sliding window. Empty for an MTP layer.
        own_files: The files that were opened for them; None if they are in the model's.
    """

    files: TensorFiles
    origin: str
    sliding: Sequence[bool] = ()
    own_files: TensorFiles | None = None

    def close(self) -> None:
        """Close the files that do not belong to the model."""
        if self.own_files is not None:
            self.own_files.close()

    def unit(self) -> SideUnit:
        """Return them in the form that peers receive."""
        return SideUnit({_SLIDING: bytes(self.sliding)} if self.sliding else {}, self.files, self.files.tensors)

    def tensor(self, key: str) -> torch.Tensor:
        """Read a tensor as it is stored. Raises `CheckpointError` if it is missing, has a scale or cannot be read."""
        for scale in scales_of([key], self.files):
            raise CheckpointError(f"{self.origin}: nothing would use the tensor {scale}; its format is not supported")
        return self._read(key)

    def _read(self, key: str) -> torch.Tensor:
        if key not in self.files.tensors:
            raise CheckpointError(f"{self.origin}: tensor {key} is missing")
        return self.files.read(key)

    def matrix(self, key: str, quantization: Quantization | None = None) -> StoredMatrix:
        """Read a matrix with its scales, in a float or a GGUF format, or in FP8 of the model's ``quantization``.

        Raises:
            CheckpointError: It is missing, cannot be read, or has any other format.
        """
        stored = self._read(key)
        spec = self.files.tensors[key]
        scales = scales_of([key], self.files)
        parts = [(split_key(scale) or (key, ""))[1] for scale in scales]
        if len(spec.shape) == 2 and spec.dtype == "F8_E4M3" and parts == ["scales"] and quantization is not None:
            return quantization.matrix({WEIGHT: stored, "scales": self._read(scales[0])}, 0)
        is_known = spec.dtype in FLOATS or spec.dtype not in DTYPES
        if len(spec.shape) != 2 or not is_known or scales not in ([], [scale_key(key)]):
            what = " with ".join([f"{list(spec.shape)} {spec.dtype}", *scales])
            raise CheckpointError(f"{self.origin}: {key} is {what}, which is not supported")
        return gguf_matrix(spec, stored, read_factor(self.files, key))


def scales_of(weights: Iterable[str], files: TensorFiles) -> list[str]:
    """Return the keys of the tensors that scale some weights, or are other parts of them in a quantized format."""
    wanted = set(weights)
    stems = tuple(f"{weight.removesuffix('.weight')}." for weight in wanted)
    near = (key for key in files.tensors if key.startswith(stems) and key not in wanted and not is_needless(key))
    return [key for key in near if wanted.intersection((split_key(key) or owners_of_unknown(key))[:1])]


def mtp_names(files: TensorFiles, layers: int) -> MtpNames | None:
    """Return the names of the MTP layer that follows a model's ``layers`` layers, or None if the files have none."""
    known = [("mtp.layers.0.", "mtp.", _QWEN), ("model.mtp.layers.0.", "model.mtp.", _QWEN)]
    known += [(at, at, _DEEPSEEK) for at in (f"model.layers.{layers}.", f"model.language_model.layers.{layers}.")]
    known.append(("mtp.layers.0.", "mtp.", _QWEN4))
    block = f"blk.{layers}."
    known.append((block, block, _GGUF_QWEN4 if f"{block}{_GGUF_QWEN4[-1]}.weight" in files.tensors else _GGUF))
    found = (MtpNames(layer, *(f"{rest}{name}.weight" for name in names)) for layer, rest, names in known)
    return next((names for names in found if names.joining in files.tensors), None)


def gated_keys(names: MtpNames) -> dict[str, str]:
    """Return the tensors of the hyper-connection that ends the MTP layer of Qwen4 alone, by their keys in a model."""
    if names.norm.endswith(f"{_GGUF_QWEN4[-1]}.weight"):
        stem = names.norm.removesuffix("norm.weight")
        return {f"output_hc_{part}.weight": f"{stem}{part}.weight" for part in ("norm", "down", "up")}
    if names.norm.endswith(f"{_QWEN4[-1]}.weight"):
        parts = ("hc_norm", "input_mix_weight_down", "input_mix_weight_up")
        return {
            f"model.hyper_connection_mixer.{part}.weight": f"mtp.hyper_connection_mixer.{part}.weight" for part in parts
        }
    return {}


def find_mtp(source: WeightSource) -> MtpFiles | None:
    """Find a model's MTP layer or assistant. Returns None if this node has none.

    Raises:
        CheckpointError: Its file is damaged or belongs to another model, or the model's only drafter is of an
            unsupported kind. A damaged file from a peer is deleted.
    """
    if not isinstance(source, Checkpoint):
        return _received(source.directory / MTP_NAME)
    found = _layer_in(source.files, source, source.origin)
    if found is None and isinstance(source.files, GgufFiles):
        found = _published_with(source.files.paths[0].absolute(), source)
    if found is None and any(map(_MTP_KEY.search, source.layout.ignored)):
        raise CheckpointError(f"the MTP layer of this {source.family} model is not supported")
    return found


def _published_with(model: Path, source: WeightSource) -> MtpFiles | None:
    """Open the drafter that a copy of a GGUF model's repository has for it. Raises as `find_mtp`."""
    folder = model.parent
    # Repositories keep a large model in a folder that is named after its quantization or its file.
    is_subfolder = folder.name in (quantization_of(folder.name), stem_of(model.name))
    root = snapshot_of(model) or (folder.parent if is_subfolder else folder)
    folders = {folder, root}
    files = list[str]()
    with suppress(OSError):  # a directory that cannot be listed
        folders |= {path for path in root.iterdir() if path.name.lower() in ("mtp", *UNSUPPORTED_DRAFTERS)}
    for place in sorted(folders):
        with suppress(OSError):
            files += [path.relative_to(root).as_posix() for path in gguf_files(place)]
    own = model.relative_to(root).as_posix()
    others = [file for file in files if not NO_MODEL.search(file)]
    if (name := choose_mtp(own, others, files)) is not None:
        return open_mtp_files(root / name, source)
    unsupported = [file for file in files if is_drafter(file) and not is_mtp(file) and file != own]
    if (name := choose_drafter(own, others, unsupported)) is not None:
        raise CheckpointError(f"{root / name}: {_UNSUPPORTED}")
    return None


def open_mtp_files(path: Path, source: WeightSource) -> MtpFiles | None:
    """Open an MTP layer or an assistant that is published apart from its model. Returns None for a whole model.

    Raises:
        CheckpointError: It is damaged, or belongs to another model.
    """
    if has_safetensors(path) or not (shards := find_gguf(path)):
        if not is_assistant(path):
            return None
        sliding = [kind == "sliding_attention" for kind in load_config(path).get_text_config().layer_types]
        return _assistant_in(TensorFiles(path), str(path), sliding)
    files = GgufFiles(shards, vocabulary=False)
    architecture = files.metadata.get("general.architecture")
    if architecture in UNSUPPORTED_DRAFTERS:
        raise CheckpointError(f"{path}: {_UNSUPPORTED}")
    if architecture == "gemma4-assistant":
        pattern = files.metadata.get("gemma4-assistant.attention.sliding_window_pattern")
        if not isinstance(pattern, list) or not pattern:
            raise CheckpointError(f"{path} does not say which layers have a sliding window; download it again")
        return _assistant_in(files, str(path), [bool(one) for one in pattern])
    if any(key.startswith("blk.0.") for key in files.tensors):
        return None
    if source.layout.gguf is None:
        raise CheckpointError(f"{path} is an MTP layer for a GGUF model, but {source.origin} is not one")
    if (found := _layer_in(files, source, str(path))) is None:
        raise CheckpointError(f"{path} has no MTP layer for a model of {source.config.num_hidden_layers} layers")
    return found._replace(own_files=files)


def _layer_in(files: TensorFiles, source: WeightSource, origin: str) -> MtpFiles | None:
    names = mtp_names(files, source.config.num_hidden_layers)
    if names is None:
        return None
    copies = tuple(names.layer + prefix for prefix in _COPIES)
    named = {*names, *gated_keys(names).values(), HIDDEN_JOINING}
    named.update(scales_of(named, files))
    keys = [
        key for key in files.tensors if key in named or (key.startswith(names.layer) and not key.startswith(copies))
    ]
    return MtpFiles(Excerpt(files, {key: key for key in keys}, {}, 0), origin)


def _assistant_in(files: TensorFiles, origin: str, sliding: Sequence[bool]) -> MtpFiles:
    """Leave out the clusters of tokens with which some assistants approximate their head. We compute all of it."""
    keys = {key: key for key in files.tensors if not key.startswith("masked_emb")}
    return MtpFiles(Excerpt(files, keys, {}, 0), origin, sliding, files)


def _received(file: Path) -> MtpFiles | None:
    if not file.is_file():
        return None
    try:
        verify_side_unit(file, "", "the MTP layer")
    except WireError as error:
        raise CheckpointError(str(error)) from error
    whole = MtpFiles(open_side_unit(file), str(file))
    sliding = [bool(one) for one in whole.tensor(_SLIDING)] if _SLIDING in whole.files.tensors else []
    keys = {key: key for key in whole.files.tensors if key != _SLIDING}
    return MtpFiles(Excerpt(whole.files, keys, {}, 0), whole.origin, sliding, whole.files)
