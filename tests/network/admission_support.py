"""Nodes that try to join a secured mesh."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from unittest.mock import patch

import trio

from meshmoe.core.errors import JoinError, PeerError, cause
from meshmoe.core.ids import NodeId
from meshmoe.node import arrival, handshake
from meshmoe.node.node import Node
from meshmoe.transport.codec import CODEC
from meshmoe.transport.keyring import Keyring
from meshmoe.transport.zmq.transport import open_zmq_transport
from tests.node.support import make_node, settings


async def until(condition, within_s=90.0):
    with trio.fail_after(within_s):
        while not condition():
            await trio.sleep(0.02)


async def refused(mesh, name, model, contact, **changes) -> str:
    """Try to join, and give the words of the refusal."""
    node = make_node(settings(mesh.directory, name, model, 0.5, peers=(contact,), **changes))
    with trio.fail_after(150):
        return await reason_of_end(node)


async def unanswered(mesh, name, model, contact, **changes) -> str:
    """Try to join where no answer can come, and give the warning with which the node goes on waiting."""
    node = make_node(settings(mesh.directory, name, model, 0.5, peers=(contact,), **changes))
    with patch.object(handshake, "ANSWER_TIMEOUT_S", 1.5), patch.object(arrival, "logger") as logger:

        def warnings():
            lines = (call.args[0] % call.args[1:] for call in logger.warning.call_args_list)
            return [line for line in lines if line.endswith("this node keeps trying")]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await until(warnings)
            nursery.cancel_scope.cancel()
        return warnings()[0]


async def reason_of_end(node: Node) -> str:
    """Run a node until it fails."""
    try:
        await node.run()
    except Exception as error:
        assert isinstance(cause(error), JoinError), error
        return str(cause(error))
    raise AssertionError("it was let in, and has left again")


def present(node: Node) -> set[str]:
    states = {peer.node: peer.state for peer in node.status().peers if not peer.is_self}
    return {name for name, state in states.items() if state in ("alive", "suspect", "joining")}


@asynccontextmanager
async def impostor(node: Node, keys, name: str):
    """A transport that has a key pair and calls itself ``name``, connected to a node."""
    keyring = Keyring(keys)
    victim = NodeId(node.settings.node)
    keyring.assign({victim: node.security.key})
    async with open_zmq_transport(NodeId(name), 1 << 60, keyring=keyring) as transport:
        transport.connect(victim, node.network.endpoints)

        def post(lane, message):
            with suppress(PeerError):  # it may have been cut off
                transport.post(victim, lane, CODEC.encode(message))

        yield post
