"""Discovery on the loopback interface: real multicast, several beacons in one process."""

from __future__ import annotations

import socket
from contextlib import AsyncExitStack

import pytest
import trio
from zeroconf import ServiceInfo

from meshmoe.core.errors import JoinError
from meshmoe.core.ids import NodeId
from meshmoe.core.system import InterfaceKind
from meshmoe.core.token import Contact
from meshmoe.network import addresses, discovery
from meshmoe.network.addresses import Address
from meshmoe.network.discovery import SERVICE, Announcement, Beacon, open_beacon, places_now, read_sighting

HERE = Announcement(["127.0.0.1"], ["127.0.0.1"])


@pytest.fixture(autouse=True)
def own_service(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Meshes of other tests on this box are none of this one's."""
    number = abs(hash((request.node.name, socket.gethostname()))) % 10**6
    monkeypatch.setattr(discovery, "SERVICE", f"_mm{number}._tcp.local.")


async def beacon_of(stack: AsyncExitStack, name: str) -> Beacon:
    return await stack.enter_async_context(open_beacon(NodeId(name), lambda: HERE))


@pytest.mark.slow
def test_nobody_there() -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            assert await (await beacon_of(stack, "a")).find_mesh() is None

    trio.run(main)


def test_a_mesh_is_found_and_forgotten() -> None:
    async def main() -> None:
        async with AsyncExitStack() as outer:
            newcomer = await beacon_of(outer, "b")
            async with AsyncExitStack() as inner:
                member = await beacon_of(inner, "a")
                await member.announce(7337, lambda: "d" * 40, needs_token=True)
                with trio.fail_after(60):
                    while not newcomer.members():
                        await trio.sleep(0.02)
                found = await newcomer.find_mesh()
                assert found is not None
                assert (found.node, found.address) == ("a", "127.0.0.1:7337")
                assert set(member._info().properties) == {b"node", b"began", b"mesh", b"token"}
                assert found.needs_token
            with trio.fail_after(60):
                while newcomer._heard:
                    await trio.sleep(0.02)

    trio.run(main)


@pytest.mark.slow
def test_machines_switched_on_together_make_one_mesh() -> None:
    async def main() -> None:
        found: dict[str, str | None] = {}

        async def machine(stack: AsyncExitStack, name: str, nursery: trio.Nursery) -> None:
            beacon = await beacon_of(stack, name)
            sighting = await beacon.find_mesh()
            found[name] = None if sighting is None else sighting.node
            if sighting is None:
                await trio.sleep(0.5)
                await beacon.announce(7000, lambda: "d" * 40, needs_token=False)

        async with AsyncExitStack() as stack:
            async with trio.open_nursery() as nursery:
                for name in ("a", "b", "c"):
                    nursery.start_soon(machine, stack, name, nursery)
            (starter,) = (name for name, whom in found.items() if whom is None)
            assert {whom for name, whom in found.items() if name != starter} == {starter}

    trio.run(main)


@pytest.mark.slow
def test_several_meshes_are_not_guessed_between() -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            for name, mesh in (("a", "1" * 40), ("b", "2" * 40)):
                member = await beacon_of(stack, name)
                await member.announce(7000, lambda mesh=mesh: mesh, needs_token=False)
            newcomer = await beacon_of(stack, "c")
            with pytest.raises(JoinError, match=r"there are 2 meshes on this network: .*choose one with --peer"):
                await newcomer.find_mesh()

    trio.run(main)


@pytest.mark.parametrize(
    "properties",
    [
        {},
        {"node": "a"},
        {"node": "../etc", "began": "1"},
        {"node": "a", "began": "soon"},
        {"node": "a", "began": "1", "model": "\x1b[2J"},
        {"node": b"\xff\xfe", "began": "1"},
    ],
)
def test_announcements_that_make_no_sense_are_not_heard(properties: dict[str, str | bytes]) -> None:
    address = [socket.inet_aton("10.0.0.1")]
    info = ServiceInfo(SERVICE, f"x.{SERVICE}", addresses=address, port=1, properties=properties)
    assert read_sighting(info) is None
    good = {"node": "a", "began": "1", "mesh": "m"}
    assert read_sighting(ServiceInfo(SERVICE, f"x.{SERVICE}", addresses=address, port=1, properties=good)) is not None
    assert read_sighting(ServiceInfo(SERVICE, f"x.{SERVICE}", port=1, properties=good)) is None


def interfaces(monkeypatch: pytest.MonkeyPatch, *found: tuple[InterfaceKind, str]) -> None:
    monkeypatch.setattr(addresses, "local_addresses", lambda: [Address(*one) for one in found])
    monkeypatch.setattr(discovery, "local_addresses", addresses.local_addresses)


def test_where_a_node_is_announced(monkeypatch: pytest.MonkeyPatch) -> None:
    interfaces(
        monkeypatch,
        (InterfaceKind.NETWORK, "10.0.0.1"),
        (InterfaceKind.TUNNEL, "100.64.0.1"),
        (InterfaceKind.INSIDE, "172.17.0.1"),
    )
    assert places_now("0.0.0.0", None) == (["10.0.0.1"], ["10.0.0.1", "100.64.0.1"])
    assert places_now("0.0.0.0", "10.1.2.3") == (["10.0.0.1"], ["10.1.2.3"])
    assert places_now("0.0.0.0", "box.lan") == (["10.0.0.1"], ["10.0.0.1"])
    assert places_now("10.0.0.1", None) == (["10.0.0.1"], ["10.0.0.1"])
    interfaces(monkeypatch)
    assert places_now("0.0.0.0", None) == (["127.0.0.1"], ["127.0.0.1"])


@pytest.mark.slow
def test_names_that_dns_cannot_hold_are_found() -> None:
    name = "a-very.long_name-" + "x" * 46

    async def main() -> None:
        async with AsyncExitStack() as stack:
            member = await beacon_of(stack, name)
            await member.announce(7337, lambda: "d" * 40, needs_token=False)
            found = await (await beacon_of(stack, "b")).find_mesh()
            assert found is not None
            assert found.node == name
            assert found.contact == Contact((("127.0.0.1", 7337),), node=NodeId(name))

    assert len(name) == 63
    trio.run(main)


@pytest.mark.slow
def test_who_has_decided_to_start_a_mesh_goes_before_a_machine_whose_clock_says_1970(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            starter = await beacon_of(stack, "b")
            assert await starter.find_mesh() is None
            monkeypatch.setattr(discovery.time, "time_ns", lambda: 0)
            late = await beacon_of(stack, "a")
            with trio.move_on_after(discovery.LOOK_S + 1.0) as scope:
                await late.find_mesh()
            assert scope.cancelled_caught, "it waits for the other one"

    trio.run(main)


@pytest.mark.slow
def test_a_beacon_moves_with_its_machine() -> None:
    places = [HERE]

    async def main() -> None:
        async with AsyncExitStack() as stack:
            member = await stack.enter_async_context(open_beacon(NodeId("a"), lambda: places[-1]))
            await member.announce(7337, lambda: "d" * 40, needs_token=False)
            listener = await beacon_of(stack, "b")
            nursery = await stack.enter_async_context(trio.open_nursery())
            nursery.start_soon(member.follow)
            with trio.fail_after(60):
                while listener.members() != [Contact((("127.0.0.1", 7337),), node=NodeId("a"))]:
                    await trio.sleep(0.05)
                places.append(Announcement(["127.0.0.1"], ["10.9.9.9", "fd00::9"]))
                moved = Contact((("10.9.9.9", 7337), ("fd00::9", 7337)), node=NodeId("a"))
                while listener.members() != [moved]:
                    await trio.sleep(0.05)
            nursery.cancel_scope.cancel()

    trio.run(main)
