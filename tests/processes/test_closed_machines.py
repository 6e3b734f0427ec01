"""Machines behind firewalls and NAT, as real processes in network namespaces. Most cannot hold the model alone."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from meshmoe.lab.local_mesh import LocalMesh, LocalNode, open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.firewalls import Home, Kind, home_network, skip_without_firewalls

pytestmark = [pytest.mark.mesh, pytest.mark.slow]

ASKED = {"model": "default", "prompt": "ab", "max_tokens": 100, "temperature": 0, "ignore_eos": True}
FLAGS = ("--threads", "1", "--no-discovery")


class Model(NamedTuple):
    """A model's files, and the tokens that a single node generates with it."""

    path: str
    tokens: list[int]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Model:
    skip_without_firewalls()
    directory = tmp_path_factory.mktemp("alone")
    path = str(make_tiny_checkpoint("qwen3_moe", directory / "model"))

    async def alone() -> list[int]:
        async with open_local_mesh(directory) as mesh:
            node = mesh.add("alone", *FLAGS)
            node.start("--model", path)
            await mesh.wait_serving()
            return await tokens(node)

    return Model(path, trio.run(alone))


@pytest.fixture
def home(model: Model, tmp_path: Path) -> Iterator[Home]:
    with home_network() as made:
        yield made
    assert not [log for log in tmp_path.glob("*/node.log") if "Traceback" in log.read_text()]


def add(mesh: LocalMesh, home: Home, name: str, kind: Kind, capacity: str = "60%") -> LocalNode:
    node = mesh.add(name, *FLAGS, "--capacity", capacity)
    home.place(node, kind)
    return node


async def tokens(node: LocalNode, fault: Callable[[], None] | None = None) -> list[int]:
    """Stream a response. The fault happens after its first token."""
    found: list[int] = []
    async with aclosing(node.stream(ASKED)) as chunks:
        async for chunk in chunks:
            found += [token for choice in chunk["choices"] for token in choice.get("meshmoe", {}).get("token_ids", ())]
            if found and fault is not None:
                fault()
                fault = None
    return found


async def assert_whole(mesh: LocalMesh, model: Model) -> None:
    await mesh.wait_serving()
    for node in mesh.nodes.values():
        assert await tokens(node) == model.tokens, node.name


async def restart(node: LocalNode, *flags: str) -> None:
    await node.stop()
    node.start(*flags)


async def hears_again(node: LocalNode) -> None:
    """Wait until a node has received more from its one peer than can have been under way."""
    before = (await node.status())["peers"][1]["received_bytes"]
    await node.wait_status(lambda status: status["peers"][1]["received_bytes"] > before + 2000, "hearing its peer")


@pytest.mark.parametrize("kind", ["nat", "drop", "reject"])
def test_one_direction_is_enough_through_restarts_and_a_changed_address(tmp_path, home, model, kind):
    async def main() -> None:
        async with open_local_mesh(tmp_path) as mesh:
            desk = add(mesh, home, "desk", "open")
            pc = add(mesh, home, "pc", kind)
            desk.start("--model", model.path)
            pc.start("--peer", await mesh.join_token("desk"))
            await assert_whole(mesh, model)
            await mesh.wait_settled()

            await restart(pc)
            await assert_whole(mesh, model)
            await restart(desk, "--model", model.path)
            await assert_whole(mesh, model)

            for number in (2, 20):  # The same address only makes a NAT forget its connections.
                assert await tokens(desk, lambda number=number: home.set_address(pc, number)) == model.tokens
                assert await tokens(desk) == model.tokens  # in case the first was computed before the fault
                await hears_again(desk)
                await assert_whole(mesh, model)

    trio.run(main)


def test_the_closed_machine_may_have_founded_the_mesh_and_may_start_first(tmp_path, home, model):
    async def main() -> None:
        async with open_local_mesh(tmp_path) as mesh:
            pc = add(mesh, home, "pc", "drop")
            desk = add(mesh, home, "desk", "open")
            pc.start("--model", model.path)
            token = await mesh.join_token("pc")
            desk.start("--peer", token)
            assert await desk.wait(120) == 5
            assert "TCP ports 7336 to 7339 on pc" in desk.last_words()

            home.remove_firewall(pc)
            desk.start("--peer", token)
            await assert_whole(mesh, model)
            await mesh.wait_settled()
            await desk.stop()
            await pc.stop()

            home.add_firewall(pc, "drop")
            pc.start("--model", model.path)
            await mesh.join_token("pc")
            desk.start("--peer", token)
            await assert_whole(mesh, model)

            home.remove_firewall(pc)
            await desk.wait_status(lambda status: not status["peers"][1]["dials_out_only"], "dialing again")
            await assert_whole(mesh, model)

    trio.run(main)


def test_a_pair_with_one_direction_computes_as_a_group(tmp_path, home, model):
    async def main() -> None:
        async with open_local_mesh(tmp_path) as mesh:
            desk = add(mesh, home, "desk", "open", "100%")
            pc = add(mesh, home, "pc", "reject", "100%")
            desk.start("--model", model.path, "--groups", "always")
            pc.start("--peer", await mesh.join_token("desk"), "--groups", "always")
            await desk.wait_status(lambda status: status["groups"] and status["groups"]["groups"], "in a group")
            await assert_whole(mesh, model)

    trio.run(main)


def test_two_closed_machines_work_together_through_a_member(tmp_path, home, model):
    def is_known(status) -> bool:
        rows = {peer["node"]: (peer["dials_out_only"], peer["depends_on"]) for peer in status["peers"]}
        return rows == {"desk": (False, []), "pc2": (True, ["desk"]), "pc3": (True, ["desk"])}

    async def main() -> None:
        async with open_local_mesh(tmp_path) as mesh:
            desk = add(mesh, home, "desk", "open")
            pc2 = add(mesh, home, "pc2", "nat")
            pc3 = add(mesh, home, "pc3", "nat")
            desk.start("--model", model.path)
            pc2.start("--peer", await mesh.join_token("desk"))
            await pc2.wait_status(lambda status: status["peers"][:1] and status["peers"][0]["dials_out_only"], "closed")
            pc3.start("--peer", await mesh.join_token("pc2"))  # This token names the open machine.
            await assert_whole(mesh, model)
            for node in (desk, pc2, pc3):
                await node.wait_status(is_known, "showing who depends on whom")
            await mesh.wait_settled()

            clone = mesh.add("clone", *FLAGS, "--name", "pc2")
            home.place(clone, "nat")
            clone.start("--peer", await mesh.join_token("desk"))
            assert await clone.wait(120) == 5
            assert "a node named pc2 is in the mesh already" in clone.last_words()
            del mesh.nodes["clone"]

            assert await tokens(pc2, lambda: pc3.send_signal(signal.SIGKILL)) == model.tokens
            await restart(pc3)
            await assert_whole(mesh, model)
            await restart(desk, "--model", model.path)
            await assert_whole(mesh, model)
            await pc2.wait_status(is_known, "reaching pc3 again")

    trio.run(main)
