"""The inputs of `meshmoe.memory.division`: what a model needs, and what a node offers."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.messages import ByteCount, ShortText

_DOWNLOAD_BYTES = 96 << 20
"""What stays in a node's memory after a download and a trial load: modules, threads and the model's description."""

_WORKING_SHARE = 0.1
"""The share of free RAM that stays free for activations, calls from peers and other programs."""

STATES_MIN = 4
STATES_MAX = 16
"""Between these numbers of recurrent states, they get as much memory as the context's tokens."""

type TokenCount = Annotated[int, Meta(ge=0, lt=1 << 32)]


class ContextNeeds(msgspec.Struct, frozen=True):
    """The KV cache of one sequence in all layers.

    Attributes:
        tokens_max: The model's own context.
        token_bytes: The size of a token in the layers without a sliding window.
        window_token_bytes: The size of a token in those with one.
        window_tokens: The most tokens that a sequence keeps in them.
        state_bytes: The size of a recurrent state.
        layer_share: The largest share of any of these sizes that one layer has, or layers that cannot be kept apart.
    """

    tokens_max: TokenCount = 0
    token_bytes: ByteCount = 0
    window_token_bytes: ByteCount = 0
    window_tokens: TokenCount = 0
    state_bytes: ByteCount = 0
    layer_share: Annotated[float, Meta(ge=0, le=1)] = 1.0

    def blocks_bytes(self, tokens: int) -> int:
        """Return the size of the KV blocks that give a context. Two blocks are spare or partly filled."""
        tokens = min(tokens, self.tokens_max) + 64
        return tokens * self.token_bytes + min(tokens, self.window_tokens + 64) * self.window_token_bytes

    def size_bytes(self, tokens: int) -> int:
        """Return the size of a KV cache that gives a context, with the recurrent states that go with it."""
        blocks_bytes = self.blocks_bytes(tokens)
        return blocks_bytes + min(STATES_MAX * self.state_bytes, max(STATES_MIN * self.state_bytes, blocks_bytes))

    def share_of(self, layers_share: float) -> float:
        """Return the share of a KV cache that a range with this share of the layers has at most.

        The layers with the largest share are taken to be evenly spaced.
        """
        if not self.layer_share:
            return min(1.0, layers_share)
        return min(1.0, max(1, math.ceil(round(layers_share / self.layer_share, 6))) * self.layer_share)


@dataclass(frozen=True, slots=True)
class ModelNeeds:
    """The memory that a model takes once it is loaded.

    Attributes:
        trunk_bytes: The trunk. Tables that stay on disk do not count.
        expert_bytes: All experts, with IQ formats expanded.
        expert_bytes_max: The largest of them.
        compact_bytes: All experts as a node without a GPU keeps them if its memory is short.
        head_bytes: The part of the trunk that any node needs for its own requests. None counts all of it.
        context: Its KV cache.
        gpus_max: How many of a machine's GPUs can compute it: none, one, or with None all of them.
    """

    trunk_bytes: int
    expert_bytes: int
    expert_bytes_max: int
    compact_bytes: int
    head_bytes: int | None = None
    context: ContextNeeds = field(default_factory=ContextNeeds)
    gpus_max: int | None = None

    @property
    def compact_percent(self) -> int:
        """`compact_bytes` in percent of `expert_bytes`, rounded up, as placement counts it."""
        return min(100, -(-100 * self.compact_bytes // self.expert_bytes))

    def trunk_bytes_for(self, layers_share: float) -> int:
        """Return the trunk's memory on a node that maps it, and computes some share of the layers."""
        head_bytes = self.trunk_bytes if self.head_bytes is None else self.head_bytes
        return head_bytes + int(layers_share * max(0, self.trunk_bytes - head_bytes))


class MemoryOffer(msgspec.Struct, frozen=True):
    """The memory that a node would have for a model if it held no other, and the options that decide its use.

    Attributes:
        free_bytes: Free RAM.
        reserved_bytes: The part of it that is set aside for other purposes, such as ``--local-memory``.
        gpu_bytes: The memory that GPUs add to the RAM; None without a GPU.
        capacity_bytes: ``--capacity`` if it is a size.
        capacity_share: ``--capacity`` if it is a fraction of the experts.
        weights: ``--weights``.
        dtype: ``--dtype``.
        context_tokens: ``--context``.
        kv_cache_bytes: ``--kv-cache``.
        maps_trunk: Whether it can leave the trunk of other nodes' layers on its disk.
        vram_bytes: All that its GPUs can hold, in unified memory too; 0 if that is ``gpu_bytes``.
        largest_gpu_share: The largest GPU's share of that.
        kv_bytes_max: The most that an automatic KV cache can get of this memory, for example because one of several
            GPUs has more than its share of the layers with full attention. None for no such limit.
    """

    free_bytes: ByteCount
    reserved_bytes: ByteCount = 0
    gpu_bytes: ByteCount | None = None
    capacity_bytes: ByteCount | None = None
    capacity_share: Annotated[float, Meta(ge=0, le=1e6)] | None = None
    weights: ShortText = "published"
    dtype: ShortText = "auto"
    context_tokens: TokenCount | None = None
    kv_cache_bytes: ByteCount | None = None
    maps_trunk: bool = False
    vram_bytes: ByteCount = 0
    largest_gpu_share: Annotated[float, Meta(gt=0, le=1)] = 1.0
    kv_bytes_max: ByteCount | None = None

    @property
    def usable_bytes(self) -> int:
        """The RAM for weights and the KV cache."""
        return max(0, int((1 - _WORKING_SHARE) * self.free_bytes) - self.reserved_bytes)

    def after_download(self) -> MemoryOffer:
        """Return what the node can still offer once it has downloaded its part of a model."""
        return msgspec.structs.replace(self, free_bytes=max(0, self.free_bytes - _DOWNLOAD_BYTES))

    def with_gpus(self, vram_bytes: int, added_bytes: int) -> MemoryOffer:
        """Return the offer with GPUs that can hold so much, and that add so much to the RAM.

        ``added_bytes`` is negative if their reserve is in the RAM. It then shares the RAM that stays free anyway.
        """
        reserved_bytes = self.reserved_bytes + max(0, -added_bytes - int(_WORKING_SHARE * self.free_bytes))
        return msgspec.structs.replace(
            self, gpu_bytes=max(0, added_bytes), vram_bytes=max(1, vram_bytes), reserved_bytes=reserved_bytes
        )

    def with_largest_gpu(self) -> MemoryOffer:
        """Return the offer of the same node if it can use only one of its GPUs."""
        share = self.largest_gpu_share
        gpu_bytes = self.gpu_bytes and int(share * self.gpu_bytes)
        vram_bytes = math.ceil(share * self.vram_bytes)
        return msgspec.structs.replace(self, gpu_bytes=gpu_bytes, vram_bytes=vram_bytes, largest_gpu_share=1.0)

    def without_gpus(self) -> MemoryOffer:
        """Return the offer of the same node if it computes on its CPU."""
        return msgspec.structs.replace(self, gpu_bytes=None, vram_bytes=0, largest_gpu_share=1.0)
