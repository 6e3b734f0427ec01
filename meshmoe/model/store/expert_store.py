"""Owns the files of a node's experts: lists, receives, maps, verifies and deletes them.

    the node has            published bytes                    the packed file of a mapped expert
    ----------------------  ---------------------------------  ------------------------------------------------
    the model's own files   in those, which are only read      in the cache (`meshmoe.native.packed_files`)
    a `PartialStore`        ``experts/LLL-EEE.bin`` in that    replaces that file, unless packing loses bytes;
                                                               then in the cache

`meshmoe.model.store.forms` says which experts are mapped. Such an expert stays in RAM all the same if the model is tiny
(`meshmoe.native.packed_files.are_experts_large`), or if the disk is nearly full.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path

from torch import Tensor

from meshmoe.core.errors import CheckpointError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.core.units import format_size
from meshmoe.model.formats.tensors import aligned_buffer, scratch_buffer
from meshmoe.model.store.packed_experts import SUFFIX
from meshmoe.model.store.partial import SPARE_BYTES, PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName, expert_files
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_files import DeferredFiles, PackedFiles, are_experts_large, are_experts_many_and_small

logger = logging.getLogger(__name__)

_COMPACT = "-compact"
"""Ends the names of the files that earlier releases wrote for compact experts. They are deleted."""

_SHARED_COPY_BYTES = 2 << 20
"""Experts that are too small for a file each share files of about this size in the cache."""

type _Pack = Callable[[Sequence[ExpertId], Callable[[int], Tensor]], Sequence[Mapping[str, Matrix]]]
"""Reads some experts of a layer, and packs the matrices of each into RAM that the second argument allocates."""


class ExpertStore:
    """The experts in a model's own files, and their packed copies. Thread-safe; most methods block.

    Such a store has every expert, so it receives nothing. Every read is checked, and damage cannot be repaired.

    Attributes:
        source: Reads the published bytes.
        received: The source if the node has received its weights. That then takes further units.
    """

    def __init__(self, source: WeightSource, cache: PackedFiles | None) -> None:
        """Use `open_expert_store`."""
        self.source = source
        self.received = source if isinstance(source, PartialStore) else None
        self._cache = cache

    @property
    def damaged_files(self) -> int:
        """How many packed or received files, also of the trunk, have turned out to be damaged. It does not block."""
        return sum(files.damaged_files for files in (self._cache, self.received) if files is not None)

    @property
    def is_from_peers(self) -> bool:
        """Whether the node has received the weights, and may therefore replace and delete their files."""
        return self.received is not None

    def has(self, expert: ExpertId) -> bool:
        """Return whether an expert is complete on disk."""
        return self.source.has_expert(expert)

    def stored(self) -> ExpertSet:
        """Return the experts that are complete on disk."""
        return ExpertSet.of(self.source.experts())

    def disk_bytes(self, expert: ExpertId) -> int:
        """Return the disk space that an expert takes, without a packed copy in the cache."""
        return self.source.expert_bytes(expert)

    # -- packed files --------------------------------------------------------------------------------------------------

    @property
    def directory(self) -> Path:
        """A directory on the disk that experts are mapped from."""
        return self.source.directory if self._cache is None else self._cache.root.parent

    def map(self, expert: ExpertId, size_bytes: int, pack: _Pack) -> Mapping[str, Matrix]:
        """Map an expert's packed file, which is written first if necessary. Falls back to the result of ``pack``.

        Raises:
            CheckpointError: The expert is not here, is damaged, or cannot be read.
        """
        cache = self._cache
        if cache is None or not self._are_large(size_bytes):
            return pack([expert], aligned_buffer)[0]
        experts = self._sharing_copy(expert)
        name = self._copy_name(expert)
        if len(experts) > 1:
            place = expert.index - experts[0].index
            return cache.load_part(name, place, size_bytes * len(experts), partial(pack, experts, aligned_buffer))

        def pack_and_evict() -> Mapping[str, Matrix]:
            (matrices,) = pack(experts, aligned_buffer)
            if not isinstance(cache, DeferredFiles):  # The bytes of a deferred copy have yet to be hashed.
                cache.remove(name + _COMPACT)
                self.source.evict_expert(expert)  # the new file reuses these pages, instead of taking as many again
            return matrices

        return cache.load(name, size_bytes, pack_and_evict)

    def _sharing_copy(self, expert: ExpertId) -> Sequence[ExpertId]:
        """Return the experts whose packed copies are in one file with that of an expert."""
        layer = self.source.layout.layer_of(expert)
        count = self._experts_per_copy(expert)
        first = expert.index - expert.index % count
        return _experts_in(expert.layer, range(first, min(first + count, layer.n_experts)))

    def _experts_per_copy(self, expert: ExpertId) -> int:
        """Return how many experts share a file. A node that has received its experts may lack the neighbors of one."""
        size_bytes = self.source.expert_bytes(expert)
        if self.is_from_peers or not are_experts_many_and_small(size_bytes, self.source.expert_bytes_total):
            return 1
        return _SHARED_COPY_BYTES // size_bytes

    def _copy_name(self, expert: ExpertId) -> str:
        count = self._experts_per_copy(expert)
        name = f"{expert.layer:03}-{expert.index - expert.index % count:03}"
        return name if count == 1 else f"{name}-{count}"

    def _are_large(self, size_bytes: int) -> bool:
        return are_experts_large(size_bytes, self.source.expert_bytes_total)

    def can_page(self, packed_bytes: Sequence[int], *, is_rounded: bool) -> bool:
        """Return whether every expert could have a packed file, since any of them may come to this node.

        Args:
            packed_bytes: The size of a packed expert, by layer.
            is_rounded: Whether ``--weights`` quantizes plain weights.
        """
        if self._cache is None or not self._are_large(min(packed_bytes)):
            return False
        return self._cache.has_space_for_experts(sum(packed_bytes[expert.layer] for expert in self.source.experts()))

    def has_copy(self, expert: ExpertId) -> bool:
        """Return whether the cache has a packed copy of an expert."""
        return self._cache is not None and self._cache.has(self._copy_name(expert))

    def has_copies(self) -> bool:
        """Return whether the cache has a packed copy of any expert."""
        return self._cache is not None and self._cache.has_experts()

    def announce_copy(self, size_bytes: int) -> None:
        """Tell the user what a packed copy of the model's files will cost."""
        logger.info(
            "a packed copy of the experts will take up to %s in %s, for faster restarts and for paging; "
            "--packed-copy off does without it",
            format_size(size_bytes),
            self.directory,
        )

    def are_copies_shared(self) -> bool:
        """Return whether another node may be using the packed copies."""
        return self._cache is not None and self._cache.is_shared()

    def drop_copies(self, experts: Iterable[ExpertId]) -> None:
        """Delete the packed copies of some experts from the cache."""
        if self._cache is None:
            return
        for name in set(map(self._copy_name, experts)):
            self._cache.remove(name)
            self._cache.remove(name + _COMPACT)

    def drop(self, expert: ExpertId) -> None:
        """Delete the files of an expert that the node has written. Raises `OSError`."""
        self.drop_copies([expert])

    # -- durability and damage -----------------------------------------------------------------------------------------

    def safe(self, experts: ExpertSet) -> ExpertSet:
        """Return those of some experts that are verified and would survive a power cut, which a claim needs."""
        return experts

    @property
    def problem(self) -> str:
        """Why a unit's file cannot be read; empty as a rule."""
        return ""

    def forget_verified(self) -> None:
        """Have `map` verify a shared file again, even if it has just done so for a neighbor."""
        if self._cache is not None:
            self._cache.forget_parts()

    def verify(self, unit: UnitName) -> None:
        """Read a received unit again. If it is damaged, log that and count it as missing."""


class _PeerStore(ExpertStore):
    """The experts that a node has received. A damaged one counts as missing, so that it is fetched again."""

    source: PartialStore

    def stored(self) -> ExpertSet:
        return self.source.stored_experts()

    def disk_bytes(self, expert: ExpertId) -> int:
        return self.source.disk_bytes(expert)

    @property
    def directory(self) -> Path:
        return self.source.directory

    def map(self, expert: ExpertId, size_bytes: int, pack: _Pack) -> Mapping[str, Matrix]:
        def pack_briefly() -> Mapping[str, Matrix]:
            """The packed matrices are only written, and then mapped."""
            return pack([expert], partial(scratch_buffer, purpose="packing"))[0]

        found = None
        if self._cache is not None and self._are_large(size_bytes):
            found = self.source.map_expert(expert, self._cache.variant, size_bytes, pack_briefly)
        return found or super().map(expert, size_bytes, pack)

    def can_page(self, packed_bytes: Sequence[int], *, is_rounded: bool) -> bool:
        if self._cache is None or not self._are_large(min(packed_bytes)):
            return False
        try:
            if not self._is_packed_in_place(is_rounded=is_rounded):
                return super().can_page(packed_bytes, is_rounded=is_rounded)
            lacking = ExpertSet.of(self.source.experts()) - self.stored()
            lacking_bytes = sum(packed_bytes[layer] * bits.bit_count() for layer, bits in lacking.layers().items())
            return not lacking_bytes or lacking_bytes + SPARE_BYTES <= shutil.disk_usage(self.directory).free
        except OSError:
            return False

    def _is_packed_in_place(self, *, is_rounded: bool) -> bool:
        """Return whether the experts are known to need no space in the cache."""
        if is_rounded and any(layer.plain for layer in self.source.layers):
            return False
        is_gguf = self.source.layout.gguf is not None
        return is_gguf or any(path.suffix == SUFFIX for path in expert_files(self.directory))

    def drop(self, expert: ExpertId) -> None:
        self.source.delete(UnitName.of_expert(expert))
        super().drop(expert)

    def safe(self, experts: ExpertSet) -> ExpertSet:
        return ExpertSet.of(expert for expert in experts if self.source.is_safe(UnitName.of_expert(expert)))

    @property
    def problem(self) -> str:
        return next(iter(self.source.set_aside().values()), "")

    def verify(self, unit: UnitName) -> None:
        try:
            if self.source.has_unit(unit):
                self.source.verify(unit)
        except CheckpointError as error:
            logger.warning("%s", error)


def open_expert_store(source: WeightSource, cache: PackedFiles | None) -> ExpertStore:
    """Return the store for a source's experts. Without a ``cache``, it writes no packed files."""
    return (_PeerStore if isinstance(source, PartialStore) else ExpertStore)(source, cache)


@lru_cache(maxsize=16)
def _experts_in(layer: int, indices: range) -> Sequence[ExpertId]:
    return tuple(ExpertId(layer, index) for index in indices)
