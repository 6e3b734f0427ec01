"""The vision encoder and its projector, which turn an image into embedding rows for the text model.

transformers preprocesses images. The C library encodes those of Qwen and Gemma 4 (`meshmoe.encoders.vision.native`).
For other families, transformers' model is built without its text part, which the engine runs, and is loaded with the
tensors that the text part does not use. In the prompt, an image is a run of placeholder tokens, and each occurrence of
the image token takes one of the image's rows instead of its own embedding.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from PIL.Image import Image, Resampling
from torch import Tensor, nn
from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING

from meshmoe.chat.images import BLIND, PreparedImage
from meshmoe.core.errors import CheckpointError, RequestError, brief
from meshmoe.core.nesting import check_json
from meshmoe.core.system import system
from meshmoe.encoders.vision.images import fitting_size, open_image
from meshmoe.encoders.vision.native import NativeVision, is_native, load_native
from meshmoe.model.architecture import quiet_transformers
from meshmoe.model.building import building
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.config_file import load_config
from meshmoe.model.formats.quantization import split_key
from meshmoe.model.formats.tensors import TensorFiles, mapped_tensor
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.model.store.encoder_unit import ENCODER_KEY, processor_files
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import PROCESSOR_FILES
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.native.encoder.gpu import GpuSource
from meshmoe.native.encoder.stack import backend_name
from meshmoe.native.library import ThreadPool

_BY_PATCHES = frozenset(
    {"qwen3_vl", "qwen3_vl_moe", "qwen3_5", "qwen3_5_moe", "qwen4_exp"}
    | {"glm4v_moe", "glm46v", "glm5_next", "mistral3", "gemma4"}
)
"""The families whose placeholder is essentially one token per block of patches, and is built here."""

FAMILIES = _BY_PATCHES | {"idefics3"}
"""The families whose images are supported."""


_TOKENS_DEFAULT = 1280
"""The most tokens of an image, unless the user allows more. The encoder's attention takes time with their square."""

_GEMMA_BUDGETS = (70, 140, 280, 560, 1120)
"""The numbers of tokens that Gemma 4 can scale an image to."""

_ROW_PATCHES = 4
"""The patches that become one row in most encoders."""

_PATCH_VECTORS = 12
"""A layer's buffers for one patch, in multiples of the encoder's width."""


def unsupported_reason(source: WeightSource) -> str:
    """Return why this node cannot take images for a model without an mmproj file, or an empty string if it can."""
    config = load_config(source.directory)
    if getattr(config, "vision_config", None) is None:
        if source.layout.gguf is None:
            return BLIND
        if isinstance(source, Checkpoint) and isinstance(source.files, GgufFiles) and source.files.from_ollama:
            return BLIND
        return (
            f"{BLIND} only on this node: a GGUF vision model needs its mmproj file in the same directory, which "
            "`meshmoe pull NAME` downloads"
        )
    unsupported = "this model's vision encoder is not supported"
    if config.model_type not in FAMILIES:
        return f"{unsupported}: {config.model_type}"
    if isinstance(source, Checkpoint) and not processor_files(source.directory):
        return f"{unsupported} without {PROCESSOR_FILES[0]}, which `meshmoe pull NAME` downloads"
    return ""


class VisionEncoder:
    """Preprocesses and encodes images.

    Attributes:
        mark: The text that chat templates emit for an image.
        token: The id of the image token.
        whole: Whether an image's rows attend to each other. See `meshmoe.engine.generation.PromptImage`.
        digest: Identifies its weights.
        weight_bytes: The memory that they take; 0 after `release`.
        backend: What has encoded the latest image, such as ``native on the CPU``.
    """

    def __init__(
        self,
        directory: Path,
        files: TensorFiles,
        device: str,
        digest: bytes = b"",
        tokens_max: int | None = None,
        *,
        threads: int | None = None,
        gpus: GpuSource | None = None,
    ) -> None:
        """Load the encoder: for the C library in its stored format, and for transformers in float32.

        Args:
            directory: Holds the configuration, the tokenizer and the processor's files.
            files: The encoder's tensors, possibly among others.
            device: The torch device on which transformers computes.
            digest: Identifies the encoder's weights. See `PreparedImage.digest`.
            tokens_max: Images are scaled down to this many tokens. None means `_TOKENS_DEFAULT`, or the model's own
                limit if that is lower.
            threads: The C library's threads; None for as many as torch has.
            gpus: Where the C library may compute instead of the CPU.

        Raises:
            CheckpointError: Its files are damaged or incomplete.
        """
        self._device = device
        self._threads = threads or torch.get_num_threads()
        self.digest = digest
        self._processing = threading.Lock()
        """Held while an image is decoded and processed: that takes much memory, and processors are not thread-safe."""
        try:
            self._config = config = load_config(directory)
            self._module, self._native = self._load(files, str(directory), gpus)
            tokenizer = load_tokenizer(directory)
            self._processor = _processor(config.model_type, directory)
        except CheckpointError:
            raise
        except Exception as error:  # transformers raises many kinds of errors for damaged files
            raise CheckpointError(f"{directory}: the vision encoder cannot be loaded: {brief(error)}") from error
        storages = (one.untyped_storage() for one in chain(self._module.parameters(), self._module.buffers()))
        self.weight_bytes: int = sum({one.data_ptr(): one.nbytes() for one in storages}.values())
        if self._native is not None:
            self.weight_bytes = self._native.weight_bytes
        self._sizes = None if self._native is None else self._native.sizes
        self.backend = backend_name(self._native is not None, "")
        self.whole = getattr(config.get_text_config(), "use_bidirectional_attention", None) == "vision"
        self._by_patches = config.model_type in _BY_PATCHES
        self._tokens_max = tokens_max or _TOKENS_DEFAULT
        self._side = 0
        """The side of the square of pixels that becomes one token; 0 if the processor has a budget of tokens."""
        self._options: dict[str, Any] = {}
        if config.model_type == "mistral3":  # its full processor rounds image sizes to blocks of merged patches
            self._side = config.vision_config.patch_size * config.spatial_merge_size
            self._options = {"patch_size": {"height": self._side, "width": self._side}}
        elif config.model_type == "gemma4" and tokens_max is not None:
            fitting = [budget for budget in _GEMMA_BUDGETS if budget <= tokens_max]
            self._options = {"max_soft_tokens": max(fitting, default=_GEMMA_BUDGETS[0])}
        elif config.model_type == "glm5_next":
            self._options = {"max_image_tokens": min(self._tokens_max, self._processor.max_image_tokens)}
        elif config.model_type != "gemma4" and self._by_patches:
            self._side = config.vision_config.patch_size * config.vision_config.spatial_merge_size
            size = self._processor.size
            # The processor enlarges an image to a minimum area and rounds both sides up, which can exceed a low limit.
            if 4 * (size.shortest_edge or 0) > self._tokens_max * self._side**2:
                self._options = {"size": {"shortest_edge": self._side**2, "longest_edge": size.longest_edge}}
        self.token = int(config.image_token_id)
        self.mark = str(tokenizer.convert_ids_to_tokens(self.token))
        ends = [config.boi_token_id, config.eoi_token_id] if config.model_type == "gemma4" else []
        self._end_marks: list[str] = tokenizer.convert_ids_to_tokens(ends)

    def _load(self, files: TensorFiles, origin: str, gpus: GpuSource | None) -> tuple[Any, NativeVision | None]:
        """Return transformers' model, and the C library's encoder if it has one. Only one of them has the weights."""
        tensors = _mapped_tensors(files, origin)
        if is_native(self._config):
            with building(), quiet_transformers(), torch.device("meta"):
                empty = _without_text(self._config)(self._config)
            if (named := _by_module_names(tensors, empty)) is not None:
                return empty, load_native(self._config, named, self._threads, gpus)
        # Converting a tensor copies it. One that needs no conversion would stay mapped, and change with its file.
        tensors |= {key: files.read(key) for key, tensor in tensors.items() if tensor.dtype == torch.float32}
        return _from_pretrained(tensors, self._config, origin).to(self._device), None

    def release(self) -> None:
        """Free the weights for good, while no `read` is running. All other methods work without them."""
        self.weight_bytes = 0
        self._module.to("meta")
        if self._native is not None:
            self._native.stack.close()
            self._native = None
        system.release_free_memory()

    def look(self, data: bytes) -> PreparedImage:
        """Decode an image file and preprocess it.

        Raises:
            RequestError: It is not an image, is too large, or has a shape that the model cannot take.
        """
        with self._processing:
            image = open_image(data)
            try:
                with quiet_transformers():  # it takes a width of 1 or 3 pixels for a possible number of channels
                    prepared = self._process(image, data)
                if not prepared.row_count:
                    raise ValueError("it is too small")
                if prepared.row_count > self._tokens_max:
                    raise ValueError(f"it takes at least {prepared.row_count} tokens, so raise --image-max-tokens")
            except Exception as error:  # processors raise all kinds of errors, for example for extreme aspect ratios
                size = f"{image.width} x {image.height}"
                raise RequestError(f"this model cannot take an image of {size} pixels: {brief(error)}") from error
        return prepared

    def _process(self, image: Image, data: bytes) -> PreparedImage:
        scaled = self._scaled(image)
        options = self._options if self._by_patches else self._tiling(image)
        budget = next(filter(None, map(options.get, ("max_soft_tokens", "max_image_tokens", "size"))), None)
        scaling = "" if scaled is image and budget is None else f"{scaled.size} {budget}"
        digest = sha256(self.digest + scaling.encode() + data).digest()
        if self._by_patches:
            inputs = dict(self._processor([scaled], return_tensors="pt", **options))
            text = self._text_of(inputs)
            return PreparedImage(digest, text, text.count(self.mark), inputs, data)
        found = self._processor(
            images=[scaled], text=[self.mark], return_tensors="pt", return_text_replacement_offsets=True, **options
        )
        ((place,),) = found.pop("text_replacement_offsets")
        inputs = {name: value for name, value in found.items() if name not in ("input_ids", "attention_mask")}
        return PreparedImage(digest, place["replacement"], int((found["input_ids"] == self.token).sum()), inputs, data)

    def _tiling(self, image: Image) -> dict[str, Any]:
        """Return the options with which SmolVLM's processor cuts an image into no more tiles than the limit allows."""
        tiler = self._processor.image_processor
        tile_side = tiler.max_image_size["longest_edge"]
        tiles_max = self._tokens_max // self._processor.image_seq_len
        options: dict[str, Any] = {}
        for side in range((tiler.size["longest_edge"] - 1) // tile_side * tile_side, 0, -tile_side):
            tiles, _, _ = tiler.get_number_of_image_patches(image.height, image.width, options)
            if tiles <= tiles_max:
                break
            options = {"size": {"longest_edge": side}}
        return options

    def _scaled(self, image: Image) -> Image:
        """Scale an image down to the limit of tokens. Returns the image itself if it needs no scaling."""
        if not self._side:
            return image
        if self._config.model_type == "mistral3" and max(image.size) <= self._side:
            # transformers' Mistral 3 fails on an image of a single token, so scale it to two along its longer side.
            scale = 2 * self._side / max(image.size)
            return image.resize((round(image.width * scale), round(image.height * scale)))
        size = fitting_size(image.width, image.height, self._side, self._tokens_max)
        return image if size == image.size else image.resize(size, Resampling.BICUBIC)

    def _text_of(self, inputs: dict[str, Tensor]) -> str:
        """Build an image's placeholder, for families whose full processor would require torchvision."""
        if (count := inputs.pop("num_soft_tokens_per_image", None)) is not None:
            return (self.mark * int(count[0])).join(self._end_marks)
        if "image_grid_thw" in inputs:
            return self.mark * (int(inputs["image_grid_thw"].prod()) // int(self._processor.merge_size) ** 2)
        each = self._config.vision_config.patch_size * self._config.spatial_merge_size
        down, across = (int(size) // int(each) for size in inputs["image_sizes"][0])
        return "[IMG_BREAK]".join([self.mark * across] * down) + "[IMG_END]"

    def rows_bytes(self, look: PreparedImage) -> int:
        """Return the size of an image's rows; 0 if transformers encodes it."""
        return 0 if self._sizes is None else 4 * look.row_count * self._sizes.row_floats

    def working_bytes(self, look: PreparedImage) -> int:
        """Estimate the buffers in which `read` computes an image."""
        patches = look.row_count * (_ROW_PATCHES if self._sizes is None else self._sizes.row_patches)
        return 4 * patches * _PATCH_VECTORS * int(getattr(self._config.vision_config, "hidden_size", 0))

    @torch.inference_mode()
    def read(self, look: PreparedImage, check: Callable[[], None] = lambda: None) -> Tensor:
        """Encode an image, unless that has been done. Returns `PreparedImage.rows`.

        ``check`` is called between the encoder's layers, and stops the work by raising an exception.
        """
        file = look.file  # first, because rows from the disk cache may complete the image meanwhile
        if look.rows is not None:
            return look.rows
        assert self.weight_bytes, "without weights, torch would return undefined rows"
        processed = look.inputs or self.look(file).inputs
        if self._native is None:
            rows = self._encode_in_transformers(processed, check)
        else:
            with ThreadPool(self._threads) as threads:
                rows = self._native.encode(processed, threads, check)
            self.backend = backend_name(True, self._native.stack.gpu_name)
        look.complete(rows)
        return rows

    def _encode_in_transformers(self, processed: Mapping[str, Tensor], check: Callable[[], None]) -> Tensor:
        inputs = {name: value.to(self._device) for name, value in processed.items()}
        with ExitStack() as hooks:
            for module in self._module.modules():
                hooks.enter_context(module.register_forward_pre_hook(lambda *_: check()))
            found = self._module.get_image_features(**inputs, return_dict=True)
        parts = [found.pooler_output, *(getattr(found, "deepstack_features", None) or ())]
        return torch.cat([torch.cat(list(part)) for part in parts], 1).cpu()

    def positions(
        self, prompt_ids: Sequence[int], places: Sequence[int], looks: Sequence[PreparedImage]
    ) -> Tensor | None:
        """Return a prompt's multimodal RoPE positions, ``[3, n]``, or None if each token's position is its index.

        ``places`` are the indices of its image tokens, and ``looks`` its images.
        """
        grids = [look.grid for look in looks if look.grid is not None]
        if not grids or not hasattr(self._module.model, "get_rope_index"):  # GLM-5.3-Flash has no RoPE
            return None
        kinds = torch.zeros(1, len(prompt_ids), dtype=torch.int64)
        kinds[0, list(places)] = 1
        found: Tensor = self._module.model.get_rope_index(
            torch.tensor([prompt_ids]), mm_token_type_ids=kinds, image_grid_thw=torch.cat(grids)
        )[0]
        return found[:, 0]


def _processor(family: str, directory: Path) -> Any:
    """Load the image processor, or the full processor for families whose placeholder it builds."""
    from transformers import AutoImageProcessor, AutoProcessor  # slow to import

    for path in map(directory.joinpath, PROCESSOR_FILES):
        if path.is_file():
            check_json(path.read_bytes())
    processor: Any = AutoImageProcessor if family in _BY_PATCHES else AutoProcessor
    with quiet_transformers():
        return processor.from_pretrained(directory, local_files_only=True, trust_remote_code=False)


def _without_text(config: Any) -> Any:
    """Return the class of a vision model without its text part."""
    stock: Any = MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING[type(config)]

    def init(self: Any, config: Any, *args: Any, **kwargs: Any) -> None:
        stock.__init__(self, config, *args, **kwargs)
        self.set_decoder(nn.Module())
        self.set_output_embeddings(None)

    # The name and module stay, because transformers looks up the conversion mapping by them.
    members = {"__init__": init, "__module__": stock.__module__, "_tied_weights_keys": None}
    return type(stock.__name__, (stock,), members)


def _mapped_tensors(files: TensorFiles, origin: str) -> dict[str, Tensor]:
    """Map the encoder's tensors. Raises `CheckpointError` if they are quantized."""
    tensors = {
        key: mapped_tensor(place.path, place.begin, place.spec, writable=True)
        for key, place in files.places.items()
        if ENCODER_KEY.search(key)
    }
    scaled = (part[0] for part in map(split_key, tensors) if part is not None)
    is_plain = all(tensor.is_floating_point() and tensor.itemsize > 1 for tensor in tensors.values())
    if not is_plain or any(weight in tensors for weight in scaled):
        raise CheckpointError(f"{origin}: the vision encoder is quantized, which is not supported in safetensors")
    return tensors


def _by_module_names(tensors: Mapping[str, Tensor], module: Any) -> dict[str, Tensor] | None:
    """Name the tensors as a model's ``model`` does. Returns None unless all are there, with the right shapes.

    transformers then either knows their names, or says what is wrong.
    """
    named = {key.removeprefix("model."): tensor for key, tensor in tensors.items()}
    shapes = {key: tensor.shape for key, tensor in module.model.state_dict().items() if ENCODER_KEY.search(key)}
    return named if all(key in named and named[key].shape == shape for key, shape in shapes.items()) else None


def _from_pretrained(tensors: dict[str, Tensor], config: Any, origin: str) -> Any:
    """Build the vision model without its text part, and load the encoder's tensors into it."""
    with building(), quiet_transformers():
        module, info = _without_text(config).from_pretrained(
            None, config=config, state_dict=tensors, dtype=torch.float32, output_loading_info=True
        )
    if info["missing_keys"]:
        raise CheckpointError(f"{origin}: tensors for {min(info['missing_keys'])} are missing")
    return module.eval()
