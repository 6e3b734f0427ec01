"""How soon the members of a mesh refuse a revoked key, on a network in virtual time."""

from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import pytest
import trio

from meshmoe.core.errors import NotReadyError, RequestError
from meshmoe.core.messages import Endpoints
from meshmoe.core.system import system
from meshmoe.lab.sim.engine.network import Network, Port
from meshmoe.network.admission_driver import AdmissionDriver
from meshmoe.network.key_directory import KeyDirectory
from meshmoe.state.security import Security
from meshmoe.transport.messenger import Messenger
from tests.lab.mock_clock import mock_clock_test

NAMES = "abcde"
LATENCY_S = 0.04


@pytest.fixture(autouse=True)
def virtual_machine(monkeypatch):
    async def run_at_once(function):  # The clock would jump while a thread writes.
        return function()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_at_once)
    monkeypatch.setattr(system, "uptime_s", trio.current_time)


class Member:
    """The part of a node that knows the keys. It starts from what is in its directory."""

    def __init__(self, mesh, name):
        security = Security(name, mesh.directory / name)
        self.keys = KeyDirectory()
        self.keys.follow(security)
        port = Port(mesh.network, name, 1)
        messenger = Messenger(port)
        port.deliver = messenger.deliver
        mesh.network.attach(port)
        member = SimpleNamespace(endpoints=Endpoints("127.0.0.1", 1, 2, 3))
        members = dict.fromkeys(set(mesh.names) - {name}, member)
        membership = SimpleNamespace(
            node=name, present=lambda: sorted(members), machine=SimpleNamespace(members=members)
        )
        self.driver = AdmissionDriver(security, messenger, membership, 1, mesh.rng, list, pytest.fail)
        self.life = trio.CancelScope()

    async def run(self):
        with self.life:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.driver.run)
                nursery.start_soon(self.keys.run)


class Mesh:
    def __init__(self, directory, nursery, names, seed):
        self.directory = directory
        self.names = names
        self.rng = Random(seed)
        self.network = Network(self.rng, LATENCY_S, 1e6)
        self.members = {}
        self._nursery = nursery
        nursery.start_soon(self.network.run)
        securities = {name: Security(name, directory / name) for name in names}
        member_list = securities["a"].begin()
        for name in names[1:]:
            member_list.admit_without_token(name, securities[name].key, 1)
        for name, security in securities.items():
            security.member_list = member_list
            security.write()
            self.start(name)

    def start(self, name):
        self.members[name] = Member(self, name)
        self._nursery.start_soon(self.members[name].run)

    def stop(self, name):
        self.members[name].life.cancel()
        self.network.detach(name)


@asynccontextmanager
async def mesh_with_key(directory, names=NAMES, seed=0):
    async with trio.open_nursery() as nursery:
        mesh = Mesh(directory, nursery, names, seed)
        key = (await mesh.members["b"].driver.new_key("anna", is_admin=False)).key
        await trio.sleep(5 + 3 * mesh.rng.random())
        yield mesh, key
        nursery.cancel_scope.cancel()


async def is_refused(member, key):
    try:
        await member.keys.find(key)
    except RequestError as error:
        return "revoked" in str(error)
    return False


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("names", ["ab", NAMES])
@pytest.mark.parametrize("reconnects_s", [0.0, 0.9])
@mock_clock_test
async def test_all_connected_nodes_refuse_a_key_within_two_seconds(tmp_path, names, reconnects_s, seed):
    """The first message to each peer is lost if the connections of the revoking node are broken for a moment."""
    async with mesh_with_key(tmp_path, names, seed) as (mesh, key):
        running = [(await member.keys.find(key))[1] for member in mesh.members.values()]
        for name in names[1:]:
            mesh.network.cut("a", name, reconnects_s)
        with trio.fail_after(2.0):
            await mesh.members["a"].driver.revoke_key("anna")
            for revocation in running:
                await revocation.wait()
            assert all([await is_refused(member, key) for member in mesh.members.values()])


@mock_clock_test
async def test_a_returning_node_checks_no_key_before_it_has_heard_a_member(tmp_path):
    async with mesh_with_key(tmp_path) as (mesh, key):
        mesh.stop("c")
        await mesh.members["a"].driver.revoke_key("anna")
        await trio.sleep(60)
        for name in "abde":
            mesh.network.cut(name, "c", 40.0)
        mesh.start("c")
        returned = mesh.members["c"]
        assert not returned.driver.member_list.keys.find(key).is_revoked
        with pytest.raises(NotReadyError):
            await returned.keys.find(key)
        assert await is_refused(returned, key)


@pytest.mark.parametrize("is_at_home", [True, False])
@mock_clock_test
async def test_a_machine_that_wakes_asks_its_mesh_first_but_also_works_without_it(tmp_path, monkeypatch, is_at_home):
    async with mesh_with_key(tmp_path, "ab") as (mesh, key):
        mesh.network.cut("a", "b", 3.0 if is_at_home else 3600.0)
        await mesh.members["a"].driver.revoke_key("anna")
        await trio.sleep(2.0)
        monkeypatch.setattr(system, "uptime_s", lambda: trio.current_time() + 3600)
        with trio.fail_after(11.0):
            assert await is_refused(mesh.members["b"], key) == is_at_home
