"""Names the slower paths that one GPU takes, for ``meshmoe status``."""

from __future__ import annotations

from collections.abc import Iterator
from time import perf_counter

from meshmoe.engine.backends.native.offload.gpu_layers import GpuLayers
from meshmoe.engine.backends.native.trunk.gpu_trunk import SWAPPING

_RECENT_S = 600.0
"""A lack of memory is reported for so long. The experts may return within seconds, and the next pass may fail again."""

_TAKEN_SHARE_MIN = 0.2
"""A smaller loss of the weights' VRAM is not reported, because the driver and a desktop take some too."""


def slow_paths_of(layers: GpuLayers, *, may_pin: bool) -> Iterator[str]:
    """Yield each slower path with what to do, the most costly first. Safe on any thread.

    ``may_pin`` is False once the passes have lacked pinned memory.
    """
    name = layers.device.name
    offloads = layers.experts.offloads(layers.trunk.held)
    if layers.trunk.is_swapping:
        yield SWAPPING
    if layers.ran_out_s is not None and perf_counter() < layers.ran_out_s + _RECENT_S:
        yield (
            f"{name} has recently run out of memory, so half of its experts moved to the CPU until VRAM was free "
            "again: close other programs that use it, or lower --context"
        )
    elif offloads and layers.taken_bytes > _TAKEN_SHARE_MIN * layers.weights_bytes:
        yield f"other programs or models have taken VRAM of {name}, so the CPU computes more experts: close them"
    if layers.gpu.lacks_graphs:
        yield (
            f"{name} decodes without graphs, because its driver lacks them or they have failed: "
            "update the driver or free some VRAM, and run `meshmoe restart`"
        )
    if layers.gpu.missing_kernels:
        yield f"{name} needs more launches for weights of mixed formats: {layers.gpu.missing_kernels}"
    pinned = layers.experts.pinned
    if offloads and (pinned.is_refused or not may_pin):
        yield (
            f"uploads of experts to {name} are slower, because pinned memory was refused: "
            "free some RAM, and run `meshmoe restart`; Windows and WSL2 limit how much can be pinned"
        )
    elif offloads and pinned.is_paused:
        yield f"uploads of experts to {name} are slower, because RAM is too short to pin them: close other programs"
