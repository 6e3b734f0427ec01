"""A released constructor of `meshmoe.engine.kvcache.pool.BlockPool`. Backends create the two pools themselves."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from meshmoe.engine.kvcache.memory import HostMemory, Memory
from meshmoe.engine.kvcache.state import split_budget

if TYPE_CHECKING:
    from meshmoe.engine.kvcache.pool import BlockPool


class ReleasedBlockPool:
    """A class method of `BlockPool`."""

    @classmethod
    def for_sequences(
        cls: Any,
        block_bytes: int,
        state_bytes: int,
        capacity_bytes: int,
        memory: Callable[[int, int], Memory] = HostMemory,
        states_memory: Callable[[int, int], Memory] = HostMemory,
    ) -> BlockPool:
        """Create a pool of whole blocks, and one for recurrent states as `split_budget` says."""
        blocks_bytes, states_bytes = split_budget(capacity_bytes, block_bytes, state_bytes)
        pool: BlockPool = cls(block_bytes, blocks_bytes, memory)
        if state_bytes:
            pool.states = cls(state_bytes, states_bytes, states_memory)
        return pool
