"""Detects a truncated safetensors file from its header, without importing torch or the safetensors library."""

from __future__ import annotations

from pathlib import Path

from meshmoe.core.errors import CheckpointError
from meshmoe.core.nesting import parse_lenient_json
from meshmoe.core.units import format_size


def require_whole(path: Path) -> bool:
    """Check that a safetensors file is as long as its header says. Returns False if it has no readable header.

    Raises:
        CheckpointError: It is truncated.
    """
    actual_bytes = path.stat().st_size
    try:
        with path.open("rb") as file:
            header_bytes = int.from_bytes(file.read(8), "little")
            header = parse_lenient_json(file.read(min(header_bytes, 100_000_000)))
        ends = (entry["data_offsets"][1] for key, entry in header.items() if key != "__metadata__")
        expected_bytes = 8 + header_bytes + max(ends)
    except (OSError, ValueError, KeyError, TypeError, IndexError, AttributeError):
        return False
    if actual_bytes < expected_bytes:
        raise CheckpointError(
            f"{path} is truncated: {actual_bytes} of {expected_bytes} bytes "
            f"({format_size(actual_bytes)} of {format_size(expected_bytes)}); download it again"
        )
    return True
