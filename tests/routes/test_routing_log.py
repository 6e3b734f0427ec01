import numpy as np

from meshmoe.routes.routing_log import ROUTED_TOKENS_MAX, RoutingLog


def test_passes_are_taken_once_in_order():
    log = RoutingLog()
    log.add(np.array([[[1, 2], [3, 4]]]), decode=True)
    log.add(np.zeros((5, 2, 2), np.int64), decode=False)
    first, second = log.take()
    assert first.decode and first.sets.tolist() == [[[1, 2], [3, 4]]]
    assert not second.decode and second.sets.shape == (5, 2, 2)
    assert first.at_s <= second.at_s and log.take() == []


def test_the_oldest_are_forgotten():
    log = RoutingLog()
    for number in range(5):
        log.add(np.full((ROUTED_TOKENS_MAX // 4, 1, 1), number), decode=False)
    assert [int(routed.sets[0, 0, 0]) for routed in log.take()] == [1, 2, 3, 4]
