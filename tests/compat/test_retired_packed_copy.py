"""Moving experts from their packed files into RAM gives way to requests."""

from types import SimpleNamespace

import pytest
import trio
from meshmoe.node.weights.packed_copy import PackedOverflow
from trio.testing import MockClock

from meshmoe.core.ids import ExpertId
from meshmoe.node.weights import packed_copy


@pytest.mark.parametrize("is_busy", [False, True])
def test_experts_move_into_ram_slowly_while_requests_run(is_busy):
    experts = [ExpertId(0, index) for index in range(3)]
    moved_s = {}

    async def reload(expert):
        moved_s[expert] = trio.current_time()

    model = SimpleNamespace(files=None)
    pool = SimpleNamespace(changes=0, experts=lambda: experts)
    overflow = PackedOverflow(model, pool, 1 << 30, reload, lambda: is_busy)
    overflow._is_mapped = lambda expert: expert not in moved_s
    overflow.is_for_ram = lambda _: True

    async def main():
        with trio.move_on_after(1.5 * packed_copy._SETTLE_S):
            await overflow.run()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    pause_s = packed_copy._BUSY_PAUSE_S if is_busy else 0
    assert list(moved_s.values()) == [packed_copy._SETTLE_S + count * pause_s for count in (1, 2, 3)]
