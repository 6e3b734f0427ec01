"""Reads, verifies and packs a model's experts on all cores, from the moment that its headers are known.

Meanwhile the trunk and the tokenizer are loaded, and a GPU's kernels are compiled and tested. Whatever fills the pool
afterwards takes each expert from here, so none is read twice.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import ExpertId
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.resources import cores
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_format import MappedFile

type _Matrices = Mapping[str, Matrix]

_THREADS_MAX = 16


class ExpertStream:
    """The experts that are being loaded, or are waiting to be taken. Its methods are safe on any thread.

    The pages of mapped experts are not touched, so they still count as available RAM while the engine divides that.
    The stream ends at the first fault. Whoever loads that expert again meets the fault and reports it.
    """

    def __init__(
        self, experts: Iterable[ExpertId], load: Callable[[ExpertId], _Matrices], *, may_use_ram: bool
    ) -> None:
        """Begin to load some experts in their order. Unless it ``may_use_ram``, one without a file is a fault."""
        self._load = load
        self._may_use_ram = may_use_ram
        self._has_failed = False
        self._threads = ThreadPoolExecutor(max(1, min(_THREADS_MAX, cores() - 1)), thread_name_prefix="meshmoe-load")
        self._loads: dict[ExpertId, Future[_Matrices | None]] = {
            expert: self._threads.submit(self._try_to_load, expert) for expert in experts
        }
        self._threads.shutdown(wait=False)

    def take(self, expert: ExpertId) -> _Matrices | None:
        """Hand an expert over, and wait for it if it is being loaded.

        Returns:
            None if the caller has to load it: the stream has not reached it, has handed it over before, or its file has
            changed since it was verified.
        """
        load = self._loads.pop(expert, None)
        matrices = None if load is None or load.cancel() else load.result()
        file = None if matrices is None else MappedFile.of(matrices["up"])
        return None if file is not None and file.is_modified() else matrices

    def keep(self, wanted: Container[ExpertId]) -> None:
        """Leave out all other experts."""
        for expert in self._loads.copy():
            if expert not in wanted and (load := self._loads.pop(expert, None)) is not None:
                load.cancel()

    def close(self) -> None:
        """Drop all experts. It does not wait for the running reads, because their drive may have stalled."""
        self.keep(())

    @start_phase("reading experts")
    def _try_to_load(self, expert: ExpertId) -> _Matrices | None:
        if self._has_failed:
            return None
        try:
            matrices = self._load(expert)
        except MeshmoeError:
            self._has_failed = True
            return None
        if matrices["up"].mapped_range is None and not self._may_use_ram:  # The disk is full, and no budget has RAM.
            self._has_failed = True
            return None
        return matrices
