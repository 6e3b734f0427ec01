"""A node that treats its GPUs as smaller than they are, so that several nodes can share one.

Run it with ``python -m meshmoe.lab.emulation.smaller_gpu BYTES python -m meshmoe.cli.main join ...``.

The node divides that much memory among the trunk, the KV cache, experts and its reserve. The driver does not enforce
the limit.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable, Sequence
from typing import Any

from meshmoe.native import cuda
from meshmoe.native.gpu import Device
from meshmoe.native.vulkan import device as vulkan

type _Open = Callable[..., Sequence[Device]]


def _shrink(gpu: Device, limit_bytes: int) -> None:
    free_bytes = gpu.free_bytes
    vars(gpu)["memory_bytes"] = min(limit_bytes, gpu.memory_bytes)
    vars(gpu)["free_bytes"] = lambda: min(limit_bytes, free_bytes())


def _limited(open_gpus: _Open, limit_bytes: int) -> _Open:
    def open_first(*arguments: Any, **options: Any) -> Sequence[Device]:
        gpus = open_gpus(*arguments, **options)[:1]
        for gpu in gpus:
            _shrink(gpu, limit_bytes)
        return gpus

    return open_first


def main() -> None:
    """Run the node."""
    for api in (cuda, vulkan):
        vars(api)["open_gpus"] = _limited(api.open_gpus, int(sys.argv[1]))
    sys.argv[1:] = sys.argv[5:]
    runpy.run_module("meshmoe", run_name="__main__")  # The engine binds those functions when this imports it.


if __name__ == "__main__":
    main()
