"""Gossip views of a small mesh."""

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.gossip.values import Demand, NodeInfo, Plan
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.placement.cost.inputs import ModelBytes, OwnUse
from meshmoe.mesh.placement.view import planner_view_of

MODEL = ModelBytes(np.full((3, 8), 1000), 5000, 64, 2)
A, B, C = map(NodeId, "abc")


def view(name, *, links=(), rate=0, state="serving", demand=None):
    info = NodeInfo(state, Endpoints("10.0.0.1", 7337), "test", capacity_bytes=9000, spans=True, read_bytes_per_s=rate)
    told = {NodeId(link.peer): link for link in links}
    calls = {0: Demand.of(0, demand).rates} if demand else {}
    return NodeView(name, 1, info=info, links=told, demand=calls, plan=Plan(4, b"x"))


def see(views, links):
    return planner_view_of(A, MODEL, {one.node: one for one in views}, links.get, OwnUse())
