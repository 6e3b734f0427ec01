"""Stores a machine's measured speeds for each model, so that a restart measures nothing.

Without the file a node only measures again, so its errors are ignored, and so is another release's format.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.core.checksums import checked, with_checksum
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.node.measure.calibration import ExpertTimes
from meshmoe.node.measure.gpu_prefill import GpuPrefill


class Speeds(msgspec.Struct, frozen=True):
    """What a node has measured for one model.

    Attributes:
        setup: What the speeds depend on. They hold only while that stays the same.
        times: The compute times.
        is_final: Whether the machine was idle meanwhile. Otherwise it is measured again once it is.
        memory_rows_per_s: On a node with a GPU, the prefill rate of an expert in RAM; 0 if unknown.
        gpu_prefill: The speeds of the GPU's prefill.
        disk_bytes_per_s: The read rate of the disk that the node pages from; 0 if unknown.
        trials_s: See `SpeedWatch.usual_s`.
        disk: The directory in which the disk was timed.
        slowdown: See `Slowdown.factor`. A restart does not make a slow machine fast.
    """

    setup: str
    times: ExpertTimes
    is_final: bool
    memory_rows_per_s: int
    gpu_prefill: GpuPrefill
    disk_bytes_per_s: int
    trials_s: dict[str, float]
    disk: bytes = b""
    slowdown: float = 1.0


class SpeedsFile:
    """The file of one model in a state directory.

    Attributes:
        at_start: What it contained when it was opened; None if it was missing or unreadable.
    """

    def __init__(self, directory: Path, model_digest: str) -> None:
        """Read the file. Blocks."""
        self._path = directory / "speeds" / model_digest
        self.at_start: Speeds | None = None
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            self.at_start = msgspec.msgpack.decode(checked(self._path.read_bytes()) or b"", type=Speeds)

    def write(self, speeds: Speeds) -> None:
        """Store the speeds. Blocks."""
        with suppress(MeshmoeError):
            write_whole(self._path, with_checksum(msgspec.msgpack.encode(speeds)))
