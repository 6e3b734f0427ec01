"""The machines of a site start in any order, and nobody watches them."""

import socket

import pytest
import trio

from meshmoe.core.token import parse_peer
from meshmoe.network.addresses import loopback_warning
from meshmoe.state.phase import Phase
from tests.node.local.support import in_trio
from tests.node.support import READY_TIMEOUT_S, open_test_mesh


@pytest.mark.slow
@in_trio
async def test_a_newcomer_with_a_token_waits_for_its_peer(tmp_path, caplog):
    async with open_test_mesh(tmp_path) as mesh:
        first = await mesh.add("a", None, 1.0, no_model=True)
        token = first.join_token()
        port = first.network.endpoints.control_port
        await mesh.remove(first)
        late = mesh.start("b", None, 1.0, no_model=True, peers=(parse_peer(token),))
        with trio.fail_after(READY_TIMEOUT_S):
            while not late.shared.waits_for_mesh:
                await trio.sleep(0.05)
            assert "waits for the node that its token names" in str(late.refusal())
            await mesh.add("a", None, 1.0, no_model=True, peers=(), listen=("127.0.0.1", port))
            await late.ready.wait()
        assert late.phase == Phase.IDLE
    assert caplog.text.count("this node keeps trying") == 1


@pytest.mark.parametrize(
    ("host", "address", "warns"),
    [
        ("desk", "127.0.1.1", True),
        ("desk", "192.168.1.5", False),
        ("localhost", "127.0.0.1", False),
        ("127.0.0.1", "127.0.0.1", False),
    ],
)
def test_a_name_that_resolves_to_loopback_is_warned_of(monkeypatch, host, address, warns):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(socket.AF_INET, 1, 6, "", (address, 0))])
    assert ("no other machine can join" in loopback_warning(host)) == warns
