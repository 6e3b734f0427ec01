"""A node uses each new route at once, and logs only those on which it settles."""

from types import SimpleNamespace

from meshmoe.engine.routes import RouteTable
from meshmoe.node.drivers import routes
from meshmoe.node.drivers.routes import PipelineRoutes
from meshmoe.transport.messages import LayerRange


def test_a_route_is_logged_once_and_only_after_the_weights_have_stopped_moving(caplog):
    caplog.set_level("DEBUG", routes.logger.name)
    taken = []
    placement = SimpleNamespace(peers=SimpleNamespace(node="a", serving=dict), is_moving=True)
    backend = SimpleNamespace(sizes=SimpleNamespace(moe=[True] * 3), steps_s=[])
    engine = SimpleNamespace(backend=backend, model=SimpleNamespace(native=None), is_computing=bool)
    driver = PipelineRoutes(placement, engine, SimpleNamespace(take_pipelines=taken.append))

    def change(before, after):
        driver._apply(SimpleNamespace(decode=before), SimpleNamespace(decode=after), RouteTable())

    change("aaa", "aab")
    change("aab", "abb")
    assert taken == [((LayerRange("b", begin, 3),),) for begin in (2, 1)]
    assert not caplog.messages

    placement.is_moving = False
    change("abb", "abb")
    change("abb", "abb")
    assert caplog.messages == ["layers computed elsewhere: 1-2 at b"]
