"""The released balancer of local models still chooses as it did."""

from meshmoe.node.local.balancer import Balancer, Copy, Prompt


def test_a_lone_request_stays_at_home_and_a_burst_is_shared():
    balancer = Balancer("home")
    home = Copy("home", 0.05, 0.01)
    peers = [Copy("peer", 0.04, 0.008)]
    nodes = [balancer.assign(Prompt.of([b"%d" % n], 256), home, peers, 0.0).node for n in range(2)]
    assert nodes == ["home", "peer"]
