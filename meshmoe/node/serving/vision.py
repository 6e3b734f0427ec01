"""A node's image input: keeps the vision encoder in memory while images arrive, and caches the encoded ones.

The rows of an image take up to 100 MiB, so few are cached. Their digest is kept much longer, because it is all that a
request needs as long as the KV cache has the image.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from hashlib import sha256
from itertools import islice
from pathlib import Path

import torch
import trio
from msgspec.structs import replace
from safetensors import SafetensorError
from safetensors.torch import load, save

from meshmoe.chat.images import PreparedImage
from meshmoe.core.checksums import checked, is_intact, with_checksum
from meshmoe.core.errors import (
    CapacityError,
    CheckpointError,
    MeshmoeError,
    NotReadyError,
    PeerError,
    RequestError,
    WireError,
)
from meshmoe.core.files import write_whole
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.encoders.vision.encoder import VisionEncoder, unsupported_reason
from meshmoe.encoders.vision.images import decoding_bytes
from meshmoe.encoders.vision.mmproj import Mmproj, encoder_directory, find_mmproj
from meshmoe.engine.generation import GenerationRequest, PromptImage
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.tensors import SINGLE_FILE, TensorFiles, file_bytes
from meshmoe.model.store.encoder_unit import (
    ENCODER,
    EncoderUnit,
    expected_digest,
    processor_files,
    unpack_encoder,
    verify_encoder,
)
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.encoder.gpu import GpuSource
from meshmoe.network.network import Network
from meshmoe.node.serving.account import MemoryAccount, Usage
from meshmoe.state.paths import IMAGE_FILES

logger = logging.getLogger(__name__)

_REMEMBERED_BYTES = 256 << 20
"""The size of the image cache, in memory and on disk. The latest image is kept whatever its size."""

_KNOWN_MAX = 512
"""How many images are remembered in memory without their rows."""

_DIGEST_FILE_BYTES_MAX = 100

_IDLE_S = 60.0
"""The encoder's weights and the cached rows are freed after this long without an image to encode.

Unlike unused layers, they go even if the node is idle: they are packed or converted, so the operating system cannot
drop them and read them from a file again.
"""

_CHECK_S = 10.0

_ENCODER_LEASE = "vision encoder"


class VisionService:
    """Preprocesses and encodes images in threads, one at a time. Call its methods from the trio thread.

    Attributes:
        kept: The disk cache, if there is one.
        places: The URL prefixes below which requests may refer to images.
    """

    def __init__(
        self,
        source: WeightSource,
        model: LoadedModel,
        fetch: Callable[[Path], Awaitable[None]],
        kept: KvDisk | None = None,
        places: Sequence[str] = (),
        tokens_max: int | None = None,
        *,
        threads: int | None = None,
        gpus: GpuSource | None = None,
        refusal: Callable[[], str] = str,
    ) -> None:
        """Create the service without loading the encoder.

        ``fetch`` gets the encoder from a peer, for a node without the model's files. If the node has a disk KV cache
        (``kept``), encoded images are cached on disk too. ``refusal`` returns any reason to take no images for now.
        For ``tokens_max``, ``threads`` and ``gpus``, see `VisionEncoder`.
        """
        self._source = source
        self._fetch = fetch
        self.kept = kept
        self._tokens_max = tokens_max
        self._threads = threads
        self._gpus = gpus
        self.places = places
        self._mmproj: Mmproj | None = None
        is_in_store = not isinstance(source, Checkpoint) and (source.directory / ENCODER / SINGLE_FILE).exists()
        self._is_converted = is_in_store and source.layout.gguf is not None
        """Whether a store has a GGUF model's encoder, because this node has begun the mesh's download."""
        try:
            self._mmproj = find_mmproj(source) if isinstance(source, Checkpoint) else None
            self._unsupported = "" if self._mmproj or self._is_converted else unsupported_reason(source)
        except CheckpointError as error:
            self._unsupported = str(error)
        self._refusal = refusal
        if not self._unsupported and model.native is None:
            self._unsupported = "images are not supported when the model runs on the transformers backend"
        self._encoder: VisionEncoder | None = None
        self._used_s = 0.0
        self._working_bytes = 0
        self._account = MemoryAccount()
        self._queued = 0
        """The number of images that are being encoded or wait for it."""
        self._looks: OrderedDict[bytes, PreparedImage] = OrderedDict()
        """The cached images, least recently used first."""
        self._latest: PreparedImage | None = None
        self._is_closed = False
        self._has_freed = False
        """Whether an image has freed memory, which the allocator keeps from the system unless it is asked."""
        self._decoding = trio.Lock()
        self._encoding = trio.Lock()
        """These two make images wait before they book memory. A cancelled one's thread keeps only its limiter."""
        self._looking = trio.CapacityLimiter(1)
        self._reading = trio.CapacityLimiter(1)

    def use_account(self, account: MemoryAccount) -> None:
        """Book the encoder, the buffers that it keeps for its next image, and the images in a model's account."""
        self._account = account
        account.track(_ENCODER_LEASE, lambda: Usage(self.weight_bytes and self.weight_bytes + self._working_bytes))
        account.track("images", lambda: Usage(self.size_bytes - self.weight_bytes))

    @property
    def weight_bytes(self) -> int:
        """The RAM that the encoder's weights take now."""
        return 0 if self._encoder is None else self._encoder.weight_bytes

    @property
    def size_bytes(self) -> int:
        """The RAM that the encoder's weights and the cached images take now."""
        return self.weight_bytes + sum(look.size_bytes for look in self._looks.values())

    @property
    def unsupported_reason(self) -> str:
        """Why this node cannot take images now. It is empty if it can."""
        return self._unsupported or self._refusal()

    @property
    def backend(self) -> str:
        """See `VisionEncoder.backend`. It is empty at first."""
        return "" if self._encoder is None else self._encoder.backend

    async def run(self) -> None:
        """Free the memory of the encoder and of images whenever it is unused, until cancelled."""
        logged = ""
        while not self._unsupported:
            if (refusal := self._refusal()) and refusal != logged:
                logger.warning("%s", refusal)
            logged = refusal
            await trio.sleep(_CHECK_S)
            async with self._looking:
                # The thread of a cancelled request keeps its token until it has stopped.
                if self._queued or self._reading.borrowed_tokens:
                    continue
                if trio.current_time() >= self._used_s + _IDLE_S:
                    self._shrink_cache(0)
                    if self._encoder is not None and self.weight_bytes:
                        size = format_size(self.weight_bytes)
                        logger.info("unloading the vision encoder (%s) until it is needed", size)
                        await self._release(self._encoder)
                if self._has_freed:
                    self._has_freed = False
                    await trio.to_thread.run_sync(system.release_free_memory)

    async def close(self) -> None:
        """Free the encoder's RAM, VRAM and files, even if cancelled. A running image fails at its next layer."""
        self._is_closed = True
        self._looks.clear()
        self._latest = None
        if self._mmproj is not None:
            self._mmproj.files.close()
        if self._encoder is not None:
            await self._release(self._encoder)

    async def _release(self, encoder: VisionEncoder) -> None:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(encoder.release, limiter=self._reading)

    def _require_open(self) -> None:
        if self._is_closed:
            raise NotReadyError("the model has been unloaded: try again")

    def _stop_if_unwanted(self) -> None:
        """End the encoding thread if its request has been cancelled, or its model has closed."""
        trio.from_thread.check_cancelled()
        self._require_open()

    async def mark(self) -> str:
        """Return the text that the chat template emits for an image."""
        return (await self._open()).mark

    async def look(self, data: bytes) -> PreparedImage:
        """Preprocess an image file, which determines its placeholder in a prompt.

        Raises:
            RequestError: It is not an image, or is too large.
            CapacityError: There is no memory to decode it.
        """
        vision_encoder = await self._open()
        digest = await trio.to_thread.run_sync(lambda: sha256(data).digest())
        found = self._looks.pop(digest, None)
        if found is not None and found.rows is None and not found.file:
            found = found.emptied(data)
        if found is None:
            pixel_bytes = await trio.to_thread.run_sync(decoding_bytes, data)
            async with self._decoding, self._account.lease("images", pixel_bytes):
                found = await trio.to_thread.run_sync(
                    vision_encoder.look, data, limiter=self._looking, abandon_on_cancel=True
                )
            # A request holds all its images until they are encoded, so only the latest keeps its large pixel tensors.
            if self._latest is not None:
                self._latest.inputs = {}
            self._latest = found
            self._has_freed = True
        self._looks[digest] = found
        self._shrink_cache(max(_REMEMBERED_BYTES, found.size_bytes))
        return found

    def _shrink_cache(self, size_bytes: int) -> None:
        """Forget the tensors and files of the least recently used images, until the rest take at most so much."""
        while len(self._looks) > _KNOWN_MAX:
            self._looks.popitem(last=False)
        held = [(key, look) for key, look in self._looks.items() if look.file or look.rows is not None]
        held_bytes = sum(look.size_bytes for _, look in held)
        for key, look in held:
            if held_bytes > size_bytes:
                held_bytes -= look.size_bytes
                self._looks[key] = look.emptied()  # a copy, because a request may still use it
                self._has_freed = True
                if look is self._latest:
                    self._latest = None

    def place(self, request: GenerationRequest, looks: Sequence[PreparedImage]) -> GenerationRequest:
        """Attach images to a request. They take the last image tokens of its prompt.

        Raises:
            RequestError: The prompt has fewer image tokens than the images need.
        """
        assert self._encoder is not None
        token = self._encoder.token
        wanted = sum(look.row_count for look in looks)
        places = [at for at, one in enumerate(request.prompt_ids) if one == token]
        if len(places) < wanted:
            raise RequestError("messages: the prompt has too few image tokens for its images", param="messages")
        places = places[len(places) - wanted :]
        rest = iter(places)
        positions = self._encoder.positions(request.prompt_ids, places, looks)
        whole = self._encoder.whole
        images = tuple(PromptImage(look=one, places=tuple(islice(rest, one.row_count)), whole=whole) for one in looks)
        turned = None if positions is None else positions.to(torch.int32).numpy()
        return replace(request, images=images, positions=turned)

    async def unknown(self, images: Sequence[PromptImage]) -> list[PromptImage]:
        """Return those of the images that this node has never encoded. The KV cache may have the others."""
        for look in (image.look for image in images):
            if not look.rows_digest and self.kept is not None:
                await trio.to_thread.run_sync(_restore_digest, self.kept, look)
        return [image for image in images if not image.look.rows_digest]

    async def read(self, images: Sequence[PromptImage], *, is_transient: bool = False) -> None:
        """Encode the images that are not encoded yet. Cancellation stops the encoder at its next layer.

        They are saved to disk, unless their request ``is_transient``.

        Raises:
            MeshmoeError: The encoder's weights cannot be loaded again, or are no longer the same, or memory ran out.
        """
        for look in (image.look for image in images):
            if look.rows is None and self.kept is not None:
                await trio.to_thread.run_sync(_restore_rows, self.kept, look)
            is_new = look.rows is None
            rows = await self._encode(look)
            if is_new and self.kept is not None and not is_transient:
                await trio.to_thread.run_sync(_save_rows, self.kept, look, rows)
            self._remember(look)

    def _remember(self, encoded: PreparedImage) -> None:
        """Account for an image's new rows. The cache may have only a copy of it from before."""
        for look in self._looks.values():
            if look.digest == encoded.digest:
                look.rows_digest = look.rows_digest or encoded.rows_digest
        self._used_s = trio.current_time()
        self._shrink_cache(max(_REMEMBERED_BYTES, encoded.size_bytes))

    async def _encode(self, look: PreparedImage) -> torch.Tensor:
        """Return an image's rows, and encode it unless that has been done. Raises as `read`."""
        if look.rows is not None:
            return look.rows
        self._queued += 1
        try:
            vision_encoder = await self._open(needs_weights=True)
            working_bytes = vision_encoder.working_bytes(look)
            image_bytes = vision_encoder.rows_bytes(look)
            if not look.inputs:  # It is decoded again.
                image_bytes += await trio.to_thread.run_sync(decoding_bytes, look.file)
            image_bytes += max(0, working_bytes - self._working_bytes)
            async with self._encoding, self._account.lease("images", image_bytes):
                self._working_bytes = max(self._working_bytes, working_bytes)
                return await trio.to_thread.run_sync(
                    self._read, vision_encoder, look, limiter=self._reading, abandon_on_cancel=True
                )
        finally:
            self._queued -= 1
            self._used_s = trio.current_time()

    def _read(self, vision_encoder: VisionEncoder, look: PreparedImage) -> torch.Tensor:
        """Encode an image, unless another request has done so meanwhile. Runs in a thread."""
        if look.rows is not None:
            return look.rows
        self._require_open()
        try:
            return vision_encoder.read(look, self._stop_if_unwanted)
        except MemoryError:
            raise CapacityError("there is no memory to encode this image: send a smaller one, or retry") from None

    async def _open(self, *, needs_weights: bool = False) -> VisionEncoder:
        async with self._looking:
            self._require_open()
            before = self._encoder
            if before is not None and (before.weight_bytes or not needs_weights):
                return before
            if isinstance(self._source, Checkpoint):
                stored_bytes = await trio.to_thread.run_sync(self._stored_bytes, self._source)
                async with self._account.lease(_ENCODER_LEASE, stored_bytes):
                    loaded = await trio.to_thread.run_sync(self._load_own, self._source)
            elif self._is_converted:
                loaded = await self._load_converted_from_store()
            else:
                loaded = await self._load_from_store()
            if self._is_closed:
                await self._release(loaded)
                self._require_open()
            if before is not None and loaded.digest != before.digest:  # the caches are keyed by the first one
                raise CheckpointError("the vision encoder's files have changed since it was loaded: restart this node")
            self._encoder = loaded
            self._working_bytes = 0
            self._used_s = trio.current_time()
            return loaded

    def _stored_bytes(self, source: Checkpoint) -> int:
        """Return the size of the encoder in the model's own files. Blocks."""
        if self._mmproj is None:
            return source.unit_bytes(UnitName("tower"))
        return sum(spec.size_bytes for spec in self._mmproj.files.tensors.values())

    def _load_own(self, source: Checkpoint) -> VisionEncoder:
        """Load the encoder from the model's own files. Runs in a thread."""
        if self._mmproj is None:
            source.verify_encoder()
            return self._load(source.directory, source.files, source.encoder_digest())
        return self._load_converted(encoder_directory(self._mmproj, source))

    async def _load_converted_from_store(self) -> VisionEncoder:
        place = self._source.directory / ENCODER
        if not await trio.to_thread.run_sync(is_intact, place):
            raise CheckpointError(f"the vision encoder in {place} is damaged: `meshmoe pull NAME` downloads the model")
        async with self._account.lease(_ENCODER_LEASE, await trio.to_thread.run_sync(file_bytes, place / SINGLE_FILE)):
            return await trio.to_thread.run_sync(self._load_converted, place)

    def _load_converted(self, directory: Path) -> VisionEncoder:
        with closing(TensorFiles(directory)) as files:
            digest = EncoderUnit(processor_files(directory), files, files.tensors).digest
            return self._load(directory, files, digest)

    def _load(self, directory: Path, files: TensorFiles, digest: bytes) -> VisionEncoder:
        return VisionEncoder(directory, files, "cpu", digest, self._tokens_max, threads=self._threads, gpus=self._gpus)

    async def _load_from_store(self) -> VisionEncoder:
        """Verify and load the encoder in the store, fetching it from a peer if it is missing or wrong."""
        store = self._source.directory
        place = store / ENCODER
        digest = b""
        if (place / SINGLE_FILE).is_file():
            try:
                digest = await trio.to_thread.run_sync(unpack_encoder, place / SINGLE_FILE, store)
            except WireError as error:
                logger.warning("%s: fetching it again", error)
        if not digest:
            place.mkdir(exist_ok=True)
            await self._fetch(place / "received")
            digest = await trio.to_thread.run_sync(unpack_encoder, place / "received", store)
        if not expected_digest(place):
            logger.warning(
                "the vision encoder is only checked for damage, because the node that this one joined through reported "
                "no digest for it: to verify it, restart this node with --peer set to one that is up to date"
            )
        with closing(await trio.to_thread.run_sync(TensorFiles, place)) as files:
            async with self._account.lease(_ENCODER_LEASE, sum(spec.size_bytes for spec in files.tensors.values())):
                return await trio.to_thread.run_sync(self._load, place, files, digest)


def _rows_file(kept: KvDisk, look: PreparedImage, part: bytes = b"") -> Path:
    name = sha256(kept.model.encode() + look.digest + part).hexdigest()
    return kept.directory.parent / IMAGE_FILES / f"{kept.model_digest}-{name}.rows"


def _restore_digest(kept: KvDisk, look: PreparedImage) -> None:
    """Give an image its ``rows_digest`` if the disk cache has that. Blocks."""
    file = _rows_file(kept, look, b"digest")
    with suppress(OSError):
        look.rows_digest = look.rows_digest or bytes(checked(file.read_bytes()) or b"")
        file.touch()


def _restore_rows(kept: KvDisk, look: PreparedImage) -> None:
    """Give an image its rows if the disk cache has them, which takes milliseconds. Blocks."""
    file = _rows_file(kept, look)
    with suppress(OSError, SafetensorError, KeyError):
        if (content := checked(file.read_bytes())) is None:
            logger.warning("%s is damaged: encoding the image again", file)
        elif len(rows := load(content)["rows"]) == look.row_count:
            look.complete(rows)
            file.touch()


def _save_rows(kept: KvDisk, look: PreparedImage, rows: torch.Tensor) -> None:
    """Add an image's rows and their digest to the disk cache, and delete the oldest rows beyond its size. Blocks."""
    file = _rows_file(kept, look)
    with suppress(OSError, MeshmoeError):  # if the disk is full, the image is encoded again next time
        file.parent.mkdir(mode=0o700, exist_ok=True)
        write_whole(file, with_checksum(save({"rows": rows})), 0o600)
        write_whole(_rows_file(kept, look, b"digest"), with_checksum(look.rows_digest), 0o600)
        of_rows = (one for one in file.parent.iterdir() if one.stat().st_size > _DIGEST_FILE_BYTES_MAX)
        files = sorted(of_rows, key=lambda one: one.stat().st_mtime)
        held_bytes = sum(one.stat().st_size for one in files)
        for old in files[:-1]:
            if held_bytes > _REMEMBERED_BYTES:
                held_bytes -= old.stat().st_size
                old.unlink()


async def fetch_encoder(network: Network, file: Path) -> None:
    """Fetch the vision encoder into a file, from the nearest peer whose copy passes `verify_encoder`.

    Raises:
        NotReadyError: No reachable peer has the right one.
    """
    rejected = ""
    for peer in network.peers.nearest_first(network.peers.serving()):
        try:
            with file.open("wb") as out:
                await network.unit_client.fetch_to(peer, UnitName("tower"), out)
            await trio.to_thread.run_sync(verify_encoder, file)
        except WireError as error:
            rejected = f" ({peer}: {error})"
            logger.warning("fetching the vision encoder from %s: %s", peer, error)
        except PeerError as error:
            logger.info("fetching the vision encoder from %s: %s", peer, error)
        else:
            return
    raise NotReadyError(f"no reachable node has the vision encoder{rejected}: start one that has the model's files")
