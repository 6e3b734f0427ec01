"""A node uses each new route at once, and logs only those on which it settles."""

from types import SimpleNamespace

from meshmoe.engine.routing.table import RouteTable
from meshmoe.node.drivers import routes
from meshmoe.node.drivers.routes import PipelineRoutes
from meshmoe.transport.messages import LayerRange


def test_a_route_is_logged_once_and_only_after_the_weights_have_stopped_moving(caplog):
    caplog.set_level("DEBUG", routes.logger.name)
    placement = SimpleNamespace(peers=SimpleNamespace(node="a", serving=dict), is_moving=True)
    backend = SimpleNamespace(sizes=SimpleNamespace(moe=[True] * 3), steps_s=[])
    engine = SimpleNamespace(backend=backend, model=SimpleNamespace(native=None), is_computing=bool)
    driver = PipelineRoutes(placement, engine)

    def change(before, after):
        table = RouteTable(usual=routes.pipelines_of("a", after))
        driver._apply(SimpleNamespace(decode=before), SimpleNamespace(decode=after), table)

    change("aaa", "aab")
    change("aab", "abb")
    assert backend.routes.usual == ((LayerRange("b", 1, 3),),)
    assert not caplog.messages

    placement.is_moving = False
    change("abb", "abb")
    change("abb", "abb")
    assert caplog.messages == ["layers computed elsewhere: 1-2 at b"]
