"""Reads GGUF files: finds the files of a model, and parses their metadata and tensor locations.

`restore_small_files` converts a model's metadata once into the configuration and tokenizer files that a Hugging Face
checkpoint has. The rest of the program, and peers, read them from there.
"""

from __future__ import annotations

__lazy_modules__ = ["gguf"]

import json
import os
import re
import struct
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, BinaryIO

import gguf
import transformers

from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.formats.modelfile import keep_modelfile
from meshmoe.core.checksums import generated_directory
from meshmoe.core.errors import CheckpointError, brief
from meshmoe.core.files import gguf_files, is_gguf, raise_write_error
from meshmoe.core.units import format_size
from meshmoe.model.files.names import (
    NO_MODEL,
    AmbiguousModelError,
    gguf_models,
    listed,
    require_shards,
    shards_of,
    stem_of,
)
from meshmoe.model.files.ollama import modelfile_beside
from meshmoe.model.files.replacements import replacement_for
from meshmoe.model.formats.tensors import BLOCKS, GGUF_FP8, TensorFiles, TensorPlace, TensorSpec, refuse_pointer
from meshmoe.model.gguf import inkling, ollama
from meshmoe.model.gguf.config import config_of
from meshmoe.model.gguf.header import Header
from meshmoe.model.gguf.header_cache import metadata_without_vocabulary
from meshmoe.model.gguf.merges import add_merges_to_file
from meshmoe.model.gguf.metadata import Metadata
from meshmoe.model.gguf.reuse import write_converted
from meshmoe.model.gguf.tokenizer import end_tokens, tokenizer_and_merges
from meshmoe.model.store.manifest import fingerprint
from meshmoe.model.store.unit_names import digest_of
from meshmoe.native.matrix import GGUF_BLOCKS

GGML_TYPES = {
    0: "F32",
    1: "F16",
    2: "Q4_0",
    3: "Q4_1",
    6: "Q5_0",
    7: "Q5_1",
    8: "Q8_0",
    10: "Q2_K",
    11: "Q3_K",
    12: "Q4_K",
    13: "Q5_K",
    14: "Q6_K",
    16: "IQ2_XXS",
    17: "IQ2_XS",
    18: "IQ3_XXS",
    19: "IQ1_S",
    20: "IQ4_NL",
    21: "IQ3_S",
    22: "IQ2_S",
    23: "IQ4_XS",
    26: "GGUF_I32",
    29: "IQ1_M",
    30: "BF16",
    34: "TQ1_0",
    35: "TQ2_0",
    39: "GGUF_MXFP4",
    40: "GGUF_NVFP4",
    41: "Q1_0",
    42: "Q2_0",
    43: GGUF_FP8,
}
"""Maps ggml's type numbers to dtypes."""

_BLOB = re.compile(r"sha256-[0-9a-f]+\Z")

_FORMAT = 7
"""The version of the generated configuration and tokenizer files. Raising it regenerates cached ones."""

_OLLAMA_FORMAT = 1
"""The same for changes to the translation of Ollama's files."""

UNSUPPORTED_DRAFTERS = ("dflash", "dspark", "eagle3")
"""The architectures of drafters that take hidden states from inside a model. They cannot run alone either."""

_FREQUENCIES = "rope_freqs.weight"

_QUERY_SCALE = "blk.0.attn_q_norm.weight"
"""The norm in whose weights the converter stores Muse Glimmer's ``qk_scale_factor``."""

_NOTHING = ("rope_scaling", "q_lora_rank")
"""Configuration keys for which null differs from absent."""


def find_gguf(path: Path) -> tuple[Path, ...]:
    """Find the files of the GGUF model at a path, which is one of its files or a directory with only that model.

    Returns:
        The files in the order of the shards. Empty if the path is not a GGUF model.

    Raises:
        CheckpointError: Shards are missing, or a directory has several models.
    """
    if path.is_dir():
        names = [file.name for file in gguf_files(path)]
        models = list(gguf_models([name for name in names if not NO_MODEL.search(name)] or names).values())
        if len(models) > 1:
            models = [shards for shards in models if _is_model(path / shards[0])] or models
        if len(models) > 1:
            models = [shards for shards in models if set(shards).issubset(names)] or models
        if len(models) > 1:
            candidates = listed(shards[0] for shards in models)
            raise AmbiguousModelError(f"{path} has {len(models)} GGUF models ({candidates}): name one of the files")
        if not models:
            return ()
        path = path / models[0][0]
    elif not path.is_file() or (path.suffix.lower() != ".gguf" and not is_gguf(path)):
        return ()
    shards = shards_of(path.name)
    present = [name for name in shards if path.with_name(name).is_file()]
    require_shards(str(path.parent), shards, present, ": all parts of a split model are needed")
    return tuple(map(path.with_name, shards))


def gguf_name(path: Path) -> str:
    """Return a model's name: its file name without shard number and extension, or an Ollama blob's ``general.name``."""
    if _BLOB.match(path.name):
        named = read_metadata(path, vocabulary=False).get("general.name")
        if isinstance(named, str) and named.strip():
            return re.sub(r"[^\w.:+-]+", "-", named.strip())[:100]
    return stem_of(path.name)


def read_metadata(path: Path, *, vocabulary: bool = True) -> dict[str, Any]:
    """Read a GGUF file's `Header.metadata`. Returns an empty dict if the file is unreadable."""
    with suppress(OSError, struct.error, ValueError, KeyError), path.open("rb") as file:
        header = Header(file, path.stat().st_size)
        return header.metadata() if vocabulary else metadata_without_vocabulary(header, file, path)
    return {}


def read_header(file: BinaryIO, size_bytes: int) -> tuple[dict[str, Any], list[str]]:
    """Read an open GGUF file's metadata and the names of its tensors. Both are empty if the header is damaged."""
    with suppress(struct.error, ValueError, KeyError):
        header = Header(file, size_bytes)
        metadata = header.metadata()
        return metadata, [header.tensor()[0] for _ in range(header.tensor_count)]
    return {}, []


def _is_model(path: Path) -> bool:
    """Return whether a file starts a model. A damaged file counts as one, so that its damage is reported."""
    try:
        with path.open("rb") as file:
            metadata, names = read_header(file, path.stat().st_size)
    except OSError:
        return True
    if not metadata:
        return True
    if metadata.get("general.architecture") in (*UNSUPPORTED_DRAFTERS, "gemma4-assistant"):
        return False
    kind = metadata.get("general.type", "model")
    return kind == "model" and (len(shards_of(path.name)) > 1 or any(name.startswith("blk.0.") for name in names))


class GgufFiles(TensorFiles):
    """All tensors of a GGUF model.

    Attributes:
        paths: Its files.
        tensors: Dtype and shape of every tensor, by its name in the files.
        metadata: The first file's metadata. Values are numbers, strings, and lists of them.
        from_ollama: Whether Ollama's converter wrote the file. Tensors and metadata are translated in that case.
        modelfile: One that becomes part of the model, in place of any beside the file.
    """

    def __init__(self, paths: tuple[Path, ...], *, vocabulary: bool = True) -> None:
        """Open all files and read their headers. For ``vocabulary``, see `Header.metadata`.

        Raises:
            CheckpointError: A file is truncated or damaged, or uses an unsupported quantization.
        """
        self._has_vocabulary = vocabulary
        self.paths = paths
        self.metadata: dict[str, Any] = {}
        self.from_ollama = False
        self.modelfile: Modelfile | None = None
        with self.offering_replacement():
            self._open(paths, self._scan_gguf)

    @property
    def config_places(self) -> list[TensorPlace]:
        """The small tensors that `write_config` reads. They can be anywhere in the files."""
        starts = ["rope_freqs.", "rope_factors_"]
        if self.metadata.get("general.architecture") == "muse-glimmer":
            starts.append(_QUERY_SCALE)
        return [place for name, place in self.places.items() if name.startswith(tuple(starts))]

    def with_vocabulary(self) -> GgufFiles:
        """Return these files with all of their metadata, which may mean opening them again."""
        if self._has_vocabulary:
            return self
        whole = GgufFiles(self.paths)
        whole.modelfile = self.modelfile
        return whole

    def _scan_gguf(self, path: Path, descriptor: int) -> Iterator[tuple[str, TensorPlace]]:
        size_bytes = os.fstat(descriptor).st_size
        try:
            with path.open("rb") as file:
                header = Header(file, size_bytes)
                metadata = (
                    header.metadata() if self._has_vocabulary else metadata_without_vocabulary(header, file, path)
                )
                tensors = [header.tensor() for _ in range(header.tensor_count)]
                alignment = metadata.get("general.alignment", 32)
                begin = -(-file.tell() // alignment) * alignment
        except OSError as error:
            raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
        except (struct.error, ValueError, KeyError, TypeError, ZeroDivisionError, OverflowError) as error:
            raise CheckpointError(_damage(path, error)) from error
        shapes = {name: shape for name, _, shape, _ in tensors}
        self.metadata = self.metadata or self._translate_metadata(metadata, shapes, str(path))
        places = []
        for stored_name, kind, shape, offset_bytes in tensors:
            if (name := self._translate_name(stored_name)) is not None:
                spec = _spec(path, name, kind, shape)
                places.append((name, TensorPlace(path, begin + offset_bytes, spec)))
        _check_extents(places, sorted({begin + offset_bytes for *_, offset_bytes in tensors}), alignment)
        for name, place in places:
            if (end_bytes := place.begin + place.spec.size_bytes) > size_bytes:
                raise CheckpointError(
                    f"{path} is truncated: it has {format_size(size_bytes)}, but tensor {name} ends at "
                    f"{format_size(end_bytes)}; download it again"
                )
            shape = ollama.used_shape(name, place.spec.shape, shapes) if self.from_ollama else place.spec.shape
            yield name, place._replace(spec=TensorSpec(place.spec.dtype, shape))

    def _translate_metadata(self, metadata: dict[str, Any], shapes: ollama.Shapes, origin: str) -> dict[str, Any]:
        """Return the first file's metadata as llama.cpp's converter would have written it."""
        self.from_ollama = ollama.is_ollama_file(metadata, shapes)
        if self.from_ollama:
            return ollama.corrected_architecture(ollama.translate_metadata(metadata, origin, shapes), shapes)
        return inkling.translate_metadata(metadata, origin)

    def _translate_name(self, name: str) -> str | None:
        """Return llama.cpp's name for a tensor, or None if it is not used."""
        if self.from_ollama:
            return ollama.tensor_name(name, self.metadata)
        return inkling.tensor_name(name) if self.metadata.get("general.architecture") == "inkling2_loop" else name

    @contextmanager
    def offering_replacement(self) -> Iterator[None]:
        """Add the same model on Hugging Face to a `CheckpointError` about one of Ollama's files, if that is known."""
        try:
            yield
        except CheckpointError as error:
            is_ollamas = self.from_ollama or _BLOB.match(self.paths[0].name)
            if not is_ollamas or not (replacement := replacement_for(self.paths[0])):
                raise
            raise CheckpointError(f"{error}. The same model is on Hugging Face: `meshmoe pull {replacement}`") from None


def _spec(path: Path, name: str, kind: int, shape: tuple[int, ...]) -> TensorSpec:
    """Return the spec of a tensor with a ggml type number. Raises `CheckpointError` if it cannot be computed."""
    dtype = GGML_TYPES.get(kind)
    if dtype is None:
        raise CheckpointError(
            f"{path}: tensor {name} is stored as {_kind_name(kind)}, which cannot be computed; take a file in "
            f"{', '.join(scheme.removeprefix('GGUF_') for scheme in GGUF_BLOCKS)}, F8_E4M3, BF16, F16 or F32"
        )
    if shape and shape[-1] % BLOCKS[dtype][0]:
        raise _other_layout(path, dtype, f"a row of tensor {name} ends within a block")
    return TensorSpec(dtype, shape)


def _check_extents(places: Sequence[tuple[str, TensorPlace]], starts: Sequence[int], alignment: int) -> None:
    """Refuse tensors that overlap, or that leave more than padding before the next one.

    Forks of llama.cpp give their own layouts the numbers of other types, and only the tensors' sizes show that.

    Args:
        places: The tensors of one file that will be read, with their names.
        starts: The distinct positions of all of its tensors, ascending.
        alignment: The multiple of bytes to which tensors are padded.
    """
    following = dict(pairwise(starts))
    names = dict[int, str]()
    for name, place in places:
        size_bytes = place.spec.size_bytes
        if not size_bytes:
            continue
        if place.begin in names:
            raise CheckpointError(f"{place.path}: tensors {names[place.begin]} and {name} overlap; take another file")
        names[place.begin] = name
        there_bytes = following.get(place.begin, place.begin + size_bytes) - place.begin
        if not size_bytes <= there_bytes < size_bytes + alignment:
            effect = "overlaps the next" if there_bytes < size_bytes else "leaves a gap"
            finding = f"tensor {name} has {there_bytes} bytes instead of {size_bytes}, and {effect}"
            raise _other_layout(place.path, place.spec.dtype, finding)


def _other_layout(path: Path, dtype: str, finding: str) -> CheckpointError:
    instead = "a file for llama.cpp itself, such as one named Q2_0_g64" if dtype == "Q2_0" else "another file"
    return CheckpointError(
        f"{path}: its {dtype.removeprefix('GGUF_')} is not in llama.cpp's layout ({finding}); it was probably made for "
        f"a fork of llama.cpp, so take {instead}"
    )


def _kind_name(kind: int) -> str:
    names: dict[int, str] = defaultdict(lambda: f"type {kind}", {int(k): k.name for k in gguf.GGMLQuantizationType})
    return names[kind]


def _damage(path: Path, error: Exception) -> str:
    refuse_pointer(path)
    reason = str(error) if isinstance(error, ValueError) else "its header ends early"
    return f"{path} ({format_size(path.stat().st_size)}) is not a whole GGUF file ({reason}); download it again"


def small_files_place(files: GgufFiles, cache_dir: Path) -> Path:
    """Return the directory in ``cache_dir`` for the model's config.json and tokenizer files. It may not exist yet."""
    first = files.paths[0]
    prints = repr((_FORMAT, transformers.__version__, str(first.resolve()), fingerprint(list(files.paths))))
    if (modelfile := files.modelfile or modelfile_beside(first)) is not None:
        prints += repr(modelfile)
    if files.from_ollama:
        prints += repr(_OLLAMA_FORMAT)
    return cache_dir / "gguf" / digest_of(prints.encode()).hex()


def restore_small_files(files: GgufFiles, directory: Path) -> None:
    """Generate the files of a `small_files_place` that are missing or damaged.

    Raises:
        CheckpointError: The family is not known, or its tokenizer cannot be used.
    """
    try:
        generated_directory(directory, partial(_write, files))
    except OSError as error:
        raise_write_error(directory, error, 0)


def _write(files: GgufFiles, directory: Path) -> None:
    modelfile = files.modelfile or modelfile_beside(files.paths[0])
    files = files.with_vocabulary()
    data = write_config(files, directory)
    write_converted(directory, (files.metadata, modelfile), partial(_write_tokenizer, data, files.paths[0], modelfile))


def write_config(files: GgufFiles, directory: Path) -> Metadata:
    """Write config.json and generation_config.json from files with their vocabulary. Raises `CheckpointError`."""
    first = files.paths[0]
    data = Metadata(files.metadata, files.tensors)
    try:
        config = config_of(data, str(first))
        _scale_frequencies(files, config)
        if config["model_type"] == "muse_glimmer_text":
            config["qk_scale_factor"] = _factors(files, _QUERY_SCALE)[0]
    except (KeyError, TypeError, ValueError, ZeroDivisionError, IndexError) as error:
        raise CheckpointError(f"{first}: its metadata is incomplete ({error}); download it again") from error
    _put(directory / "config.json", config)
    _put(directory / "generation_config.json", _generation(data, config))
    return data


def _write_tokenizer(data: Metadata, first: Path, modelfile: Modelfile | None, directory: Path) -> None:
    try:
        tokenizer, merges = tokenizer_and_merges(data, first)
        if modelfile is not None:
            keep_modelfile(modelfile, tokenizer)
        tokenizer.save_pretrained(directory)
        add_merges_to_file(directory / "tokenizer.json", merges)
    except CheckpointError:
        raise
    except Exception as error:  # the libraries raise many kinds of errors for a damaged vocabulary
        raise CheckpointError(f"{first}: its tokenizer cannot be used: {brief(error)}") from error


def _factors(files: GgufFiles, name: str) -> list[float]:
    if name not in files.tensors:
        return []
    numbers = [float(f"{number:.9g}") for number in files.read(name).tolist()]
    if not all(numbers):  # a hole in an incomplete download
        raise CheckpointError(f"{files.paths[0]}: {name} is not here yet; download the whole file")
    return numbers


def _scale_frequencies(files: GgufFiles, config: dict[str, Any]) -> None:
    """Convert llama.cpp's tensors of RoPE frequency factors into ``rope_scaling`` entries of the configuration."""
    scaling = config.get("rope_scaling")
    if "full_attention" in (scaling or {}):  # Gemma's factors only repeat which share of a head is rotated
        return
    of_layers = config.get("rope_parameters", {}).get("full_attention", {})
    for length in ("short", "long"):
        if numbers := _factors(files, f"rope_factors_{length}.weight"):
            config["rope_scaling"][f"{length}_factor"] = numbers
    numbers = _factors(files, _FREQUENCIES)
    if numbers and of_layers.get("rope_type") == "proportional":  # huge factors stop the other pairs from rotating
        of_layers["partial_rotary_factor"] = numbers.count(1) / len(numbers)
    elif any(number != 1 for number in numbers):
        if scaling:
            raise CheckpointError(
                f"{files.paths[0]}: its frequencies are scaled twice, by {scaling['rope_type']} and by {_FREQUENCIES}; "
                "take the model as safetensors"
            )
        numbers = numbers[: int(len(numbers) * of_layers.get("partial_rotary_factor", 1))]
        scaling = {
            "rope_type": "longrope",
            "short_factor": numbers,
            "long_factor": numbers,
            "factor": 1.0,
            "attention_factor": 1.0,
            "original_max_position_embeddings": config["max_position_embeddings"],
        }
        if of_layers:
            of_layers |= scaling
        else:
            config["rope_scaling"] = scaling


def _put(path: Path, content: dict[str, Any]) -> None:
    present = {name: value for name, value in content.items() if value is not None or name in _NOTHING}
    path.write_text(json.dumps(present, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _generation(data: Metadata, config: dict[str, Any]) -> dict[str, Any]:
    """Build generation_config.json from the end tokens and any recommended sampling settings."""
    ends = end_tokens(data)
    sampling = {
        theirs: float(f"{data.entries[key]:.6g}") if isinstance(data.entries[key], float) else data.entries[key]
        for theirs, key in (
            ("temperature", "general.sampling.temp"),
            ("top_k", "general.sampling.top_k"),
            ("top_p", "general.sampling.top_p"),
            ("min_p", "general.sampling.min_p"),
            ("repetition_penalty", "general.sampling.penalty_repeat"),
        )
        if key in data.entries
    }
    return {
        "bos_token_id": config["bos_token_id"],
        "pad_token_id": config["pad_token_id"],
        "eos_token_id": ends[0] if len(ends) == 1 else ends or None,
        "suppress_tokens": data.entries.get("tokenizer.ggml.suppress_tokens") or None,
        **({"do_sample": True} if sampling else {}),
        **sampling,
    }
