"""Divides a model among one machine's GPUs, by the memory that is free on them.

Each GPU gets a range of layers in proportion to its memory. A model that fits on fewer GPUs leaves the others unused,
and so does a GPU that is too small or too busy for its part.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from functools import partial
from itertools import accumulate, pairwise
from operator import add
from typing import NamedTuple

from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.native.gpu_blocks import allocation_bytes_max, blame
from meshmoe.memory import needs
from meshmoe.memory.division import TRUNK_SHARE_MIN, context_loss, divide_memory
from meshmoe.memory.machine import CONTEXT_TOKENS_WANTED, NodeMemory
from meshmoe.native.gpu import RESERVE_BYTES_MIN, Device, GpuError

_WORKING_BYTES_MAX = 3 << 30
"""Enough for the working buffers of the largest pass. With 4,096 rows, Qwen3.8-27B takes 2.2 GiB, and Gemma 4 0.35."""

_MARGIN_BYTES_MAX = 1 << 30
"""What stays free beside them, so that other programs can start."""

WORKING_SHARE = _WORKING_BYTES_MAX / (_WORKING_BYTES_MAX + _MARGIN_BYTES_MAX)
"""The share of a reserve that is for working buffers."""

_RESERVE_SHARE = 0.1
"""Where memory is scarce, the reserve is cut to this share of what is free, but not below `RESERVE_BYTES_MIN`.
Passes then have fewer rows, which costs less speed than moving weights off the GPU would."""

_KV_SHARE_MIN = 0.5
"""The least that remains of an automatic KV cache for the sake of a GPU with many of the layers with full attention."""

type _KvShare = Callable[[range], Fraction]
"""Returns the share of the KV cache's size that a GPU with these layers needs; see `NativeModel.kv_share`."""

type KvSizing = Callable[..., NodeMemory]
"""Returns how a node would divide its memory if it used some GPUs. Raises `GpuError` if it should not.

If the GPUs cannot hold that KV cache in equal shares, it is called again with the keyword ``kv_bytes_max``.
"""


class LayerBytes(NamedTuple):
    """Bytes by layer of the trunk, of one KV block or recurrent state, and of all experts; and bytes of the head."""

    trunk: Sequence[int]
    kept: Sequence[int]
    experts: Sequence[int]
    head: int


class DivisionInputs(NamedTuple):
    """The arguments of `divide` that describe a model."""

    sizes: LayerBytes
    kv_most_bytes: int
    kv_bytes: int | KvSizing | None


class GpuRoom(NamedTuple):
    """The arguments of `meshmoe.memory.needs.MemoryOffer.with_gpus`."""

    vram_bytes: int
    added_bytes: int


class GpuShare(NamedTuple):
    """The layers that one GPU computes, and the VRAM for experts beside their whole trunk, which may be negative."""

    device: Device
    layers: range
    expert_bytes: int


class GpuShares(NamedTuple):
    """How the memory of all GPUs is divided if the node computes all layers. The trunk has the rest."""

    kv_bytes: int
    expert_bytes: int
    gpus: tuple[GpuShare, ...]


def reserve_bytes(device: Device) -> int:
    """Return the VRAM that a model would leave free if it were loaded on a GPU now. Raises `GpuError`."""
    with blame(device):
        return _reserve_of(device.free_bytes())


def _reserve_of(unused_bytes: int) -> int:
    needed_bytes = _WORKING_BYTES_MAX + _MARGIN_BYTES_MAX
    return min(needed_bytes, max(RESERVE_BYTES_MIN, int(unused_bytes * _RESERVE_SHARE)))


def idle_vram_bytes(memory_bytes: Sequence[int]) -> int:
    """Return what idle GPUs of these sizes can hold of weights and KV cache."""
    return sum(max(0, size - _reserve_of(size)) for size in memory_bytes)


def gpu_room(devices: Sequence[Device]) -> GpuRoom:
    """Return the memory that some GPUs have free now. Raises `GpuError`."""
    added = (min(own_bytes(device) - reserve_bytes(device), free_bytes(device)) for device in devices)
    return GpuRoom(sum(map(free_bytes, devices)), sum(added))


def lone_memory(
    sizes: LayerBytes,
    context: needs.ContextNeeds,
    context_tokens: int | None,
    devices: Sequence[Device],
    *,
    insists: bool = False,
    kv_bytes_max: int | None = None,
) -> NodeMemory:
    """Return how a node without peers divides this machine's memory. With the first three, this is a `KvSizing`.

    Raises:
        GpuError: The GPUs would take the context below the default or ``--context``, unless the user ``insists``.
    """
    expert_bytes = max(1, sum(sizes.experts))
    model = needs.ModelNeeds(sum(sizes.trunk) + sizes.head, expert_bytes, 1, expert_bytes, sizes.head, context)
    ram_bytes = memory().available_bytes
    offer = needs.MemoryOffer(ram_bytes, context_tokens=context_tokens, maps_trunk=True, kv_bytes_max=kv_bytes_max)
    offer = offer.with_gpus(*gpu_room(devices))
    if not insists and (loss := context_loss(offer, model)):
        raise GpuError(f"{names_of(devices)} has {format_size(offer.vram_bytes)} for this model, so {loss}")
    return divide_memory(model, [offer]).nodes[0]


def divide(
    devices: Sequence[Device],
    sizes: LayerBytes,
    kv_most_bytes: int,
    kv_bytes: int | KvSizing | None = None,
    kv_share: _KvShare | None = None,
) -> GpuShares:
    """Divide a model among as few of a machine's GPUs as hold it with its context.

    ``kv_most_bytes`` is the most that the KV cache could need. ``kv_bytes`` is its size, or decides it. With None, the
    default context is taken to need that much. Without ``kv_share``, all layers are taken to be of one kind.

    Raises:
        GpuError: The GPUs have too little free memory.
    """
    if kv_bytes is None:
        context = needs.ContextNeeds(CONTEXT_TOKENS_WANTED, -(-kv_most_bytes // CONTEXT_TOKENS_WANTED))
        kv_bytes = partial(lone_memory, sizes, context, None, insists=True)
    kv_share = kv_share or partial(_even_share, sizes.kept)
    rooms = [free_bytes(device) for device in devices]
    largest = sorted(range(len(devices)), key=lambda at: -rooms[at])
    usable = [devices[at] for at in largest if rooms[at] > 0] or [devices[largest[0]]]
    weights_bytes = sum(sizes.trunk) + sizes.head + sum(sizes.experts)
    found = list[GpuShares]()
    errors = list[GpuError]()
    for count in range(1, min(len(usable), len(sizes.trunk)) + 1):
        chosen = sorted(largest[:count])
        some = [devices[at] for at in chosen]
        own_rooms = [rooms[at] for at in chosen]
        ask_again = None
        try:
            if callable(kv_bytes):
                ask_again = partial(kv_bytes, some)
                own = kv_bytes(some)
                room_bytes = min(kv_most_bytes, own.kv_bytes)
                has_context = own.blocks_bytes >= kv_bytes(usable).blocks_bytes
            else:
                room_bytes = kv_bytes
                has_context = True
            found.append(_shares_of(some, own_rooms, sizes, room_bytes, kv_share, ask_again))
        except GpuError as error:
            errors.append(error)
            continue
        if has_context and sum(own_rooms) >= weights_bytes + room_bytes:
            break
    if not found:
        raise errors[-1]
    # A GPU that lacks memory for its layers' trunk would copy some of it for every token.
    whole = [shares for shares in found if all(share.expert_bytes >= 0 for share in shares.gpus)]
    return (whole or found)[-1]


def _shares_of(
    devices: Sequence[Device],
    rooms: Sequence[int],
    sizes: LayerBytes,
    kv_bytes: int,
    kv_share: _KvShare,
    ask_again: Callable[..., NodeMemory] | None,
) -> GpuShares:
    """Divide a model and its KV cache among GPUs that have so much memory. Raises `GpuError` if one has too little.

    ``ask_again`` is the `KvSizing` of an automatic KV cache for these GPUs. It gets `fitting_kv_bytes` as a limit.
    """
    last = devices[-1]
    if sizes.head > (allocation_bytes := allocation_bytes_max(last)):  # no other matrix comes close
        raise GpuError(
            f"the driver of {last.name} limits one allocation to {format_size(allocation_bytes)}, too little for "
            f"this model's output head ({format_size(sizes.head)}): use a quantized model, or --weights 8bit"
        )
    kept = [kv_bytes * own // max(1, sum(sizes.kept)) for own in sizes.kept]
    fixed = list(sizes.trunk)
    fixed[-1] += sizes.head
    parts = _cut([sum(layer) for layer in zip(fixed, kept, sizes.experts, strict=True)], rooms)
    spare = {part: room - sum(fixed[part.start : part.stop]) for room, part in zip(rooms, parts, strict=True)}
    fitting_bytes = fitting_kv_bytes(kv_bytes, spare, sizes.kept, kv_share)
    if ask_again is not None and _KV_SHARE_MIN * kv_bytes <= fitting_bytes < kv_bytes:
        kv_bytes = ask_again(kv_bytes_max=fitting_bytes).kv_bytes
    left = [spare[part] - int(kv_share(part) * kv_bytes) for part in parts]
    optional = [int((1 - TRUNK_SHARE_MIN) * sum(sizes.trunk[part.start : part.stop])) for part in parts]
    if min(map(add, left, optional)) < 0:
        trunk_bytes = sum(sizes.trunk) + sizes.head
        reserved_bytes = sum(map(reserve_bytes, devices))
        unused_bytes = sum(one.free_bytes() for one in devices)
        raise GpuError(
            f"{names_of(devices)} has {format_size(unused_bytes)} free, too little for this model's trunk "
            f"(at least {format_size(trunk_bytes - sum(optional))}), {format_size(kv_bytes)} of KV cache, and "
            f"a reserve of {format_size(reserved_bytes)}"
        )
    gpus = tuple(GpuShare(*one) for one in zip(devices, parts, left, strict=True))
    return GpuShares(kv_bytes, sum(left), gpus)


def fitting_kv_bytes(kv_bytes: int, spare_bytes: Mapping[range, int], kept: Sequence[int], kv_share: _KvShare) -> int:
    """Return how much of a KV cache fits, given each GPU's layers and its memory beside their trunk.

    The cache was sized as if the GPUs divided it like ``kept`` (see `LayerBytes`). One that needs more for its layers
    with full attention may lack that memory, and leaving it idle would cost far more context.
    """
    fitting_bytes = kv_bytes
    for layers, own_bytes in spare_bytes.items():
        room_bytes = max(Fraction(own_bytes), _even_share(kept, layers) * kv_bytes)
        if kv_share(layers) * fitting_bytes > room_bytes:
            fitting_bytes = int(room_bytes / kv_share(layers))
    return fitting_bytes


def _even_share(kept: Sequence[int], layers: range) -> Fraction:
    return Fraction(sum(kept[layers.start : layers.stop]), max(1, sum(kept)))


def expert_room_bytes(share: GpuShare, sizes: LayerBytes) -> int:
    """Return a GPU's memory for experts if it computes as many of its layers as fit whole, and has the head."""
    trunk_bytes = sum(sizes.trunk[share.layers.start : share.layers.stop])
    expert_bytes = sum(sizes.experts[share.layers.start : share.layers.stop])
    room_bytes = (share.expert_bytes + trunk_bytes) * expert_bytes // max(1, trunk_bytes + expert_bytes)
    return max(room_bytes, share.expert_bytes)


def own_bytes(device: Device) -> int:
    """Return the part of a GPU's memory that is not the machine's RAM."""
    return getattr(device, "own_memory_bytes", 0 if device.integrated else device.memory_bytes)


def free_bytes(device: Device) -> int:
    """Return a GPU's free memory beyond its reserve. Raises `GpuError`."""
    with blame(device):
        unused_bytes = device.free_bytes()
    return unused_bytes - _reserve_of(unused_bytes)


def _cut(layers: Sequence[int], rooms: Sequence[int]) -> list[range]:
    """Cut layers of the given sizes into non-empty ranges, in proportion to the GPUs' capacities."""
    ends = list(accumulate(layers))
    cuts = [0]
    for at, room in enumerate(accumulate(max(1, room) for room in rooms[:-1]), 1):
        aim = ends[-1] * room / sum(max(1, room) for room in rooms)
        nearest = min(range(len(layers) + 1), key=lambda cut: abs((ends[cut - 1] if cut else 0) - aim))
        cuts.append(min(max(nearest, cuts[-1] + 1), len(layers) - len(rooms) + at))
    return [range(*pair) for pair in pairwise([*cuts, len(layers)])]


def names_of(devices: Sequence[Device]) -> str:
    """Return the GPUs' names for a message, such as ``2 x RTX 4090``."""
    counts = Counter(device.name for device in devices)
    return " and ".join(name if count == 1 else f"{count} x {name}" for name, count in counts.items())
