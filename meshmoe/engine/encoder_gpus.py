"""Gives vision encoders and embedding models the GPUs of their node, and VRAM from the experts there.

An encoder first asks every engine on its GPU to evict experts, as a long prompt's buffers do. After that it counts like
any other program: the engines keep their reserve free beside it, and fill its VRAM again when it has freed that.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.loaded_model import usable_gpus
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.gpu import Device
from meshmoe.native.gpu_probe import identity_of

_ANSWER_S = 10.0
"""An engine that takes longer to answer has refused."""

type _Lend = Callable[[str, int], Loan]

_lenders = list[_Lend]()
"""A function for each engine of this process that computes on a GPU."""


class EncoderGpus:
    """The GPUs that a value of ``--device`` names; implements `meshmoe.native.encoder.gpu.GpuSource`."""

    def __init__(self, device: str) -> None:
        self._device = device

    def open(self) -> Sequence[Device]:
        """See `GpuSource`."""
        return usable_gpus(self._device)

    def borrow(self, device: Device, size_bytes: int) -> Loan:
        """See `GpuSource`."""
        answers = [lend(identity_of(device), size_bytes) for lend in list(_lenders)]
        return next((answer for answer in (Loan.REFUSED, Loan.LENT) if answer in answers), Loan.SPARE)


def encoder_gpus(device: Device | str) -> EncoderGpus | None:
    """Return the GPUs for a node's encoders. A node that was given an opened GPU keeps that for its engine."""
    return EncoderGpus(device) if isinstance(device, str) and device != "cpu" else None


@contextmanager
def lending_vram(compute: ComputeThread, lend: _Lend) -> Iterator[None]:
    """Let encoders call ``lend`` on an engine's compute thread, with a GPU's `identity_of` and a size in bytes."""

    def ask(identity: str, size_bytes: int) -> Loan:
        answers = list[Loan]()
        ended = threading.Event()

        def answer(_job: Job) -> None:
            answers.append(lend(identity, size_bytes))

        try:
            job = compute.submit(Priority.DECODE, answer, ended=lambda _: ended.set())
        except MeshmoeError:  # the engine is stopping or overloaded
            return Loan.REFUSED
        if not ended.wait(_ANSWER_S):
            compute.cancel(job)
        return answers[0] if answers else Loan.REFUSED

    _lenders.append(ask)
    try:
        yield
    finally:
        _lenders.remove(ask)
