"""How long failures are remembered."""

from meshmoe.core.messages import LayerRange
from meshmoe.engine.routing.health import Avoided, RouteHealth


def avoided_s(health, failed_s):
    health.node_failed("b", failed_s)
    health.node_failed("b", failed_s + 0.5)  # another call that was under way
    return next(seconds for seconds in range(1, 100) if not health.avoided(failed_s + seconds).nodes)


def test_a_node_is_avoided_longer_after_each_failure_until_it_has_worked_for_a_minute():
    health = RouteHealth()
    assert [avoided_s(health, at_s) for at_s in (0, 10, 20, 30, 40, 110)] == [1, 2, 4, 8, 8, 1]


def test_a_route_is_avoided_for_a_minute_and_then_forgotten():
    health = RouteHealth()
    route = ((LayerRange("b", 0, 4),),)
    health.route_failed(route, 0.0)
    assert health.avoided(59.0).routes == {route}
    assert health.avoided(60.0) == Avoided()
