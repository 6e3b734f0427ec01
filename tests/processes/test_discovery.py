"""Zero configuration between real processes: multicast DNS, and the token that the mesh asks for.

In a network namespace of its own, whose loopback carries multicast, so that no other mesh of this box is found.
"""

from __future__ import annotations

import os
import pty
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from meshmoe.core.ids import NodeId
from meshmoe.lab.local_mesh import LocalNode, open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.state.security import has_invited

pytestmark = pytest.mark.mesh

ASKED = {"model": "default", "prompt": "ab", "max_tokens": 8, "temperature": 0, "ignore_eos": True}


@pytest.fixture
def space() -> Iterator[list[str]]:
    """What puts a command into a namespace with multicast on its loopback."""
    name = f"mmd{os.getpid()}"
    inside = ["ip", "-n", name]
    steps = [
        ["ip", "netns", "add", name],
        [*inside, "link", "set", "lo", "multicast", "on", "up"],
        [*inside, "route", "add", "224.0.0.0/4", "dev", "lo"],
    ]
    try:
        for step in steps:
            done = subprocess.run(step, capture_output=True, text=True, check=False)
            if done.returncode:
                pytest.skip(f"no network namespaces here: {done.stderr.strip()}")
        yield ["ip", "netns", "exec", name]
    except FileNotFoundError:
        pytest.skip("there is no ip command here")
    finally:
        subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)


async def said(node: LocalNode, words: str, within_s: float = 120.0) -> None:
    """Wait until the node's log has these words."""
    with trio.fail_after(within_s):
        while words not in node.log_path.read_text():
            await trio.sleep(0.05)


@pytest.mark.slow
def test_a_mesh_is_found_asks_for_its_token_and_knows_its_members_again(tmp_path: Path, space: list[str]) -> None:
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")

    async def main() -> None:
        async with open_local_mesh(tmp_path) as mesh:
            for name in ("a", "b", "c"):
                mesh.add(name, "--threads", "1", "--discovery").prefix = space
            first, stranger, guest = (mesh.nodes[NodeId(name)] for name in ("a", "b", "c"))
            first.start("--model", str(model))
            word = await mesh.join_token("a")
            await mesh.wait_serving("a")
            tokens = (await first.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"]

            # Nobody can be asked for a token: one line that says what to do.
            stranger.start()
            assert await stranger.wait(120) not in (0, None)
            assert "found a mesh: a at 127.0.0.1:" in stranger.log_path.read_text()
            assert "needs a join token: run `meshmoe token new` there" in stranger.last_words()

            # Somebody can: a person types it at the terminal, first a wrong one.
            for typed, outcome in (("mm1-nonsense", "is not a join token"), (word, "c serves")):
                keyboard, terminal = pty.openpty()
                try:
                    guest.start(stdin=terminal)
                    await said(guest, "it needs a token")
                    os.write(keyboard, f"{typed}\n".encode())
                    await said(guest, outcome)
                    if typed != word:
                        assert await guest.wait(30) not in (0, None)
                finally:
                    os.close(keyboard)
                    os.close(terminal)
            await mesh.wait_serving("a", "c")
            assert (await guest.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"] == tokens
            members = {peer["node"] for peer in (await first.status())["peers"]}
            assert members == {"a", "c"}

            # A member that comes back needs no token: its key is known.
            await guest.stop()
            guest.start()
            await mesh.wait_serving("a", "c")
            assert (await guest.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"] == tokens

    trio.run(main)


def listening_hosts(node: LocalNode) -> set[str]:
    """Return the IPv4 addresses of the listening TCP sockets and of all UDP sockets in a node's namespace."""
    hosts = set()
    for protocol in ("tcp", "udp"):
        for line in Path(f"/proc/{node.pid}/net/{protocol}").read_text().splitlines()[1:]:
            _, address, _, state, *_ = line.split()
            if protocol == "udp" or state == "0A":
                hosts.add(f"{protocol} {socket.inet_ntoa(bytes.fromhex(address[:8])[::-1])}")
    return hosts


@pytest.mark.slow
@pytest.mark.parametrize("flags", [["--no-model"], []], ids=["no model", "shared model"])
def test_a_lone_node_in_the_background_is_private_until_it_invites(tmp_path: Path, space: list[str], flags) -> None:
    async def main() -> None:
        async with open_local_mesh(tmp_path) as mesh:
            lone = LocalNode("a", tmp_path / "a", ["--threads", "1", *flags], {"MESHMOE_BACKGROUND": "1"})
            mesh.nodes[NodeId("a")] = lone
            guest = mesh.add("b", "--threads", "1", "--no-model")
            lone.prefix = guest.prefix = space
            lone.start()
            await mesh.wait_serving("a")
            await said(lone, "add a machine")
            assert (listening_hosts(lone), await lone.own_token()) == ({"tcp 127.0.0.1"}, "")
            async with lone.client() as client:
                token = (await client.post("/mesh/tokens")).json()["word"]
            with trio.fail_after(60):
                while not {"tcp 0.0.0.0", "udp 0.0.0.0"} <= listening_hosts(lone):
                    await trio.sleep(0.05)
            guest.start("--peer", token)
            await mesh.wait_serving("a", "b")
            assert has_invited(lone.directory / "state")
            assert "mm1-" not in lone.log_path.read_text() + guest.log_path.read_text()

    trio.run(main)
