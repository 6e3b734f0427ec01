"""Limits a process's memory, CPU time and disk reads with cgroups of version 1 or 2. Needs Linux and root."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from meshmoe.core.errors import ConfigError

_ROOT = Path("/sys/fs/cgroup")
_PERIOD_US = 100_000


class Limits:
    """The cgroups of one process. Its methods raise `ConfigError` if a limit cannot be set."""

    def __init__(self, name: str, controllers: Sequence[str]) -> None:
        """Create the groups for some of the controllers ``memory``, ``cpu`` and ``blkio``."""
        self._is_version_1 = (_ROOT / "memory").is_dir()
        self._groups = {one: (_ROOT / one if self._is_version_1 else _ROOT) / name for one in controllers}
        try:
            for group in self._groups.values():
                group.mkdir(exist_ok=True)
        except OSError as error:
            self.close()
            raise ConfigError(f"cannot limit a node in {group} ({error.strerror}): run as root on Linux") from None

    def enter(self, pid: int) -> None:
        """Move a process into the groups."""
        for group in self._groups.values():
            (group / "cgroup.procs").write_text(str(pid), "ascii")

    def limit_memory(self, size_bytes: int) -> None:
        """Limit the memory, including the page cache."""
        self._write("memory", "memory.limit_in_bytes" if self._is_version_1 else "memory.max", str(size_bytes))

    def limit_cpu(self, cores: float | None) -> None:
        """Limit the CPU time to a number of cores, or lift that limit."""
        if self._is_version_1:
            self._write("cpu", "cpu.cfs_quota_us", str(round(cores * _PERIOD_US) if cores else -1))
        else:
            self._write("cpu", "cpu.max", f"{round(cores * _PERIOD_US) if cores else 'max'} {_PERIOD_US}")

    def limit_reads(self, directory: Path, bytes_per_s: int) -> None:
        """Limit the reads from the disk that has a directory."""
        number = directory.stat().st_dev
        device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
        if not device.exists():
            raise ConfigError(f"{directory} is not on a block device: choose another with --directory")
        disk = ((device.parent if (device / "partition").exists() else device) / "dev").read_text("ascii").strip()
        if self._is_version_1:
            self._write("blkio", "blkio.throttle.read_bps_device", f"{disk} {bytes_per_s}")
        else:
            self._write("blkio", "io.max", f"{disk} rbps={bytes_per_s}")

    def close(self) -> None:
        """Remove the groups, once the process has ended."""
        for group in self._groups.values():
            with suppress(OSError):
                group.rmdir()

    def _write(self, controller: str, file: str, value: str) -> None:
        path = self._groups[controller] / file
        try:
            path.write_text(value, "ascii")
        except OSError as error:
            raise ConfigError(f"cannot limit a node with {path} ({error.strerror}): run as root on Linux") from None
