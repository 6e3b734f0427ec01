"""Boxes that get other addresses, as real processes in network namespaces with a cable between them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from meshmoe.core.ids import NodeId
from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint

pytestmark = pytest.mark.mesh

ASKED = {"model": "default", "prompt": "ab", "max_tokens": 8, "temperature": 0, "ignore_eos": True}
WHOLE_AGAIN_S = 15.0
"""After the address is there; the processors may be busy with other tests, so the test itself allows twice that."""


class Cable:
    """Two namespaces; each end has one address."""

    def __init__(self, names: tuple[str, str]) -> None:
        self.names = names
        self.now = ["", ""]

    def ip(self, *arguments: str) -> None:
        done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
        if done.returncode:
            raise OSError(done.stderr.strip())

    def address(self, end: int, address: str) -> None:
        """Give an end another address; nothing answers at the old one."""
        self.ip("-n", self.names[end], "addr", "flush", "dev", f"c{end}")
        self.ip("-n", self.names[end], "addr", "add", f"{address}/24", "dev", f"c{end}")
        self.now[end] = address


@pytest.fixture
def cable() -> Iterator[Cable]:
    made = Cable((f"mmA{os.getpid()}", f"mmB{os.getpid()}"))
    try:
        for name in made.names:
            made.ip("netns", "add", name)
            made.ip("-n", name, "link", "set", "lo", "up")
        one, two = made.names
        made.ip("link", "add", "c0", "netns", one, "type", "veth", "peer", "name", "c1", "netns", two)
        for end, name in enumerate(made.names):
            made.ip("-n", name, "link", "set", f"c{end}", "up")
        yield made
    except OSError as error:
        pytest.skip(f"no network namespaces here: {error}")
    finally:
        for name in made.names:
            subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)


@pytest.mark.slow
def test_a_laptop_opened_on_another_network_and_then_everybody_behind_a_new_router(
    tmp_path: Path, cable: Cable
) -> None:
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")

    async def main() -> None:
        async with open_local_mesh(tmp_path) as mesh:
            for name, end in (("desk", 0), ("laptop", 1)):
                node = mesh.add(name, "--threads", "1", "--decode", "generic", "--discovery")
                node.prefix = ["ip", "netns", "exec", cable.names[end]]
                node.listen("0.0.0.0:7337")
            desk, laptop = (mesh.nodes[NodeId(name)] for name in ("desk", "laptop"))
            cable.address(1, "10.77.0.2")
            desk.start("--model", str(model))  # before its box has an address
            await mesh.join_token("desk")
            cable.address(0, "10.77.0.1")
            await desk.wait_status(lambda s: s["peers"][0]["address"] == "10.77.0.1:7337", "at its address", 30)
            laptop.start("--peer", await mesh.join_token("desk"))
            await mesh.wait_serving()
            await mesh.wait_settled()
            expected = (await desk.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"]

            async def whole_again() -> float:
                """Until each hears the other where it is now, and both write what the desk has written alone."""
                began_s = trio.current_time()
                for node, other_end in ((desk, 1), (laptop, 0)):
                    before = (await node.status())["peers"][1]["received_bytes"]

                    def hears(status: dict[str, Any], before: int = before, other_end: int = other_end) -> bool:
                        peer = status["peers"][1]
                        at = peer["address"] == f"{cable.now[other_end]}:7337"
                        return peer["state"] == "alive" and at and peer["received_bytes"] > before + 2000

                    status = await node.wait_status(hears, "heard at its new address", 2 * WHOLE_AGAIN_S)
                    assert status["custody"]["lost"] == []
                    assert (await node.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"] == expected
                return trio.current_time() - began_s

            laptop.send_signal(signal.SIGSTOP)
            await desk.wait_status(lambda s: s["peers"][1]["state"] == "dead", "without the laptop", 60)
            assert (await desk.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"] == expected
            cable.address(1, "10.77.0.3")
            laptop.send_signal(signal.SIGCONT)
            took_s = [await whole_again()]

            cable.address(0, "10.88.0.1")
            cable.address(1, "10.88.0.2")
            took_s.append(await whole_again())
            assert "Traceback" not in desk.log_path.read_text() + laptop.log_path.read_text()
            sys.stdout.write(f"whole again after {took_s[0]:.1f} s, and after {took_s[1]:.1f} s\n")

    trio.run(main)
