"""Two machines with Wi-Fi and a cable, as real processes in network namespaces."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from meshmoe.lab.emulation.wires.namespaces import ip
from meshmoe.lab.local_mesh import LocalNode, open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.lab.models.tiny_configs import _HIDDEN
from tests.namespaces import TwoMachines, skip_without_namespaces, two_machines

pytestmark = [pytest.mark.mesh, pytest.mark.soak]

ASKED = {"model": "default", "prompt": "ab", "max_tokens": 8, "temperature": 0, "ignore_eos": True}
WIFI = "192.168.1"
CABLE = "169.254.1"


async def answer_over(network: str, *nodes: LocalNode) -> list[int]:
    """Wait until the nodes send to each other over a network, and return the first one's tokens."""
    for node in nodes:
        await node.wait_status(lambda status: status["peers"][1]["address"].startswith(network), f"on {network}", 90)
    return (await nodes[0].complete(ASKED))["choices"][0]["meshmoe"]["token_ids"]


async def unplug_and_plug_in(directory: Path, machines: TwoMachines) -> None:
    model = make_tiny_checkpoint("qwen3_moe", directory / "model")
    async with open_local_mesh(directory) as mesh:
        desk, laptop = (mesh.add(name, "--threads", "1", "--capacity", "60%") for name in ("desk", "laptop"))
        machines.place(desk, laptop)
        desk.start("--model", str(model))
        laptop.start("--peer", await mesh.join_token("desk"))
        await mesh.wait_serving()
        expected = await answer_over(CABLE, desk, laptop)
        # As with a switch that loses power, both machines keep their addresses.
        for change, network in (("add", WIFI), ("del", CABLE)):
            for name, other in zip(machines.names, (2, 1), strict=True):
                ip("-n", name, "route", change, "blackhole", f"{CABLE}.{other}/32")
            assert await answer_over(network, desk, laptop) == expected
        assert "Traceback" not in desk.log_path.read_text() + laptop.log_path.read_text()


def test_the_cable_is_used_beside_wi_fi_and_again_after_an_outage(tmp_path: Path) -> None:
    skip_without_namespaces()
    with two_machines() as machines:
        machines.add_link("wlan0", WIFI, "20mbit")
        machines.add_link("eth0", CABLE)
        trio.run(unplug_and_plug_in, tmp_path, machines)


def rate_of(status: dict) -> float:
    """Return the highest bandwidth in a status, in bytes/s."""
    return max((link["rate_bytes_per_s"] or 0 for link in status["links"]), default=0)


async def slow_down_under_a_prompt(directory: Path, machines: TwoMachines) -> None:
    model = make_tiny_checkpoint("qwen3_moe", directory / "model")
    async with open_local_mesh(directory) as mesh:
        flags = "--threads", "1", "--capacity", "60%", "--packed-copy", "off"
        desk, laptop = (mesh.add(name, *flags) for name in ("desk", "laptop"))
        machines.place(desk, laptop)
        desk.start("--model", str(model))
        laptop.start("--peer", await mesh.join_token("desk"))
        await mesh.wait_serving()
        await mesh.wait_settled()
        await desk.wait_status(lambda status: rate_of(status) > 5e6, "with a measured link", 90)
        machines.limit("wlan0", "4mbit", "16kb")
        answer = await desk.complete({**ASKED, "prompt": [5 + at % 199 for at in range(1000)], "max_tokens": 2})
        assert answer["meshmoe"]["expert_calls_remote"]
        # The first probes share the link with the prompt, and find less.
        await desk.wait_status(lambda status: 0.3e6 < rate_of(status) < 0.7e6, "at about 4 Mbit/s", 120)
        assert "lost its connection" not in desk.log_path.read_text() + laptop.log_path.read_text()


def test_a_link_that_becomes_slow_carries_a_long_prompt_and_is_measured_again(tmp_path: Path, monkeypatch) -> None:
    skip_without_namespaces()
    monkeypatch.setitem(_HIDDEN, "hidden_size", 1024)
    monkeypatch.setitem(_HIDDEN, "max_position_embeddings", 2048)
    with two_machines() as machines:
        machines.add_link("wlan0", WIFI)
        trio.run(slow_down_under_a_prompt, tmp_path, machines)
