"""What users are told about machines that cannot be dialed."""

import pytest

from meshmoe.core.token import JoinToken, Ticket, parse_peer
from meshmoe.mesh.gossip.reach import Reach
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.network.reachability import firewall_advice
from meshmoe.status.connections import add_connections
from meshmoe.status.findings.machines import describe_connections
from meshmoe.status.schema import PeerStatus


def rows(me, **reaches):
    empty = {"address": "", "capacity_bytes": 0, "held_bytes": 0, "experts_held": 0}
    peers = [PeerStatus(node=name, state="alive", is_self=name == me, **empty) for name in reaches]
    add_connections(peers, me, {name: NodeView(name, 1, reach=reach) for name, reach in reaches.items()})
    return peers


def test_the_status_names_the_closed_nodes_and_the_machine_that_they_need():
    closed = {"a": Reach(("desk",), (), ("b",)), "b": Reach(("desk",), (), ("a",))}
    peers = rows("a", desk=Reach(called_back=("a", "b")), **closed)
    assert describe_connections(peers) == "a and b only dial out, and depend on desk"
    assert [peer.connection for peer in peers] == ["direct", "", "through members"]


def test_nothing_is_said_if_all_can_dial_each_other():
    assert describe_connections(rows("a", a=Reach(("b", "old")), b=Reach(("a", "old")), old=None)) == ""


@pytest.mark.parametrize(
    ("firewall", "command"),
    [("ufw", ": `sudo ufw allow 7336:7339/tcp`"), ("windows", "localport=7336-7339`"), ("", "pc"), ("newer", "pc")],
)
def test_a_newcomer_says_which_ports_to_open_where_and_how(firewall, command):
    token = JoinToken([("192.0.2.1", 7337)], bytes(32), Ticket(bytes(8), 0, bytes(16)), "pc", firewall)
    [advice] = firewall_advice(parse_peer(token.encode()))
    assert "open TCP ports 7336 to 7339 on pc" in advice and advice.endswith(command)
