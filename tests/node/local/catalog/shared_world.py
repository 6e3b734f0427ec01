"""Two nodes and a faulty hub, with a record of the weights that each name must get."""

import logging
from contextlib import asynccontextmanager

import trio
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.places import stores_in
from meshmoe.node.switch import downloading
from meshmoe.state.paths import stores_of
from tests.library.hub.catalog_hub import open_catalog_hub
from tests.library.hub.hub_in_process import in_this_process
from tests.node.local.support import client_of, complete, tokens_of
from tests.node.support import GREEDY, READY_TIMEOUT_S, open_test_mesh, written_alone

logger = logging.getLogger(__name__)

NAMES = ("acme/chat", "acme/chat@beta", "other/chat")
"""Each of these resembles another, and must never answer for it."""

FAULTS = ("none", "stalls", "corrupts", "limits", "full disks")
PROMPT = (5, 90, 17, 44, 201, 8)


async def until(condition):
    with trio.fail_after(READY_TIMEOUT_S):
        while not condition():
            await trio.sleep(0.05)


class World:
    """Two machines, of which neither holds a whole model, a hub, and the oracle: the tokens of each shared name."""

    def __init__(self, mesh, hub, monkeypatch):
        self.mesh = mesh
        self.hub = hub
        self.nodes = {}
        self.clients = {}
        self.published = {}
        self.directories = {}
        self.shared = {}
        self.stored = set()
        self._monkeypatch = monkeypatch
        self._seeds = iter(range(1000))

    async def start(self, machine):
        models_dir = self.mesh.directory / f"{machine}-data/models"
        self.nodes[machine] = await self.mesh.add(machine, None, 0.65, no_model=True, models_dir=models_dir)
        self.clients[machine] = await client_of(self.nodes[machine], self.mesh)
        await self.until_met()

    async def until_met(self):
        nodes = self.mesh.nodes
        await until(lambda: all(len(node.switcher.machine.peers) == len(nodes) - 1 for node in nodes))

    async def publish(self, name):
        seed = next(self._seeds)
        directory = make_tiny_checkpoint("qwen3_moe", self.mesh.directory / f"published-{seed}", seed)
        (tokens,) = await written_alone(directory, [PROMPT], [GREEDY])
        self.directories[name] = directory
        self.published[name] = [token for token, _ in tokens]
        self.hub.publish(name, directory)

    async def command(self, machine, *arguments):
        socket = ("--socket", str(self.nodes[machine].settings.socket_path))
        return await trio.to_thread.run_sync(CliRunner().invoke, cli, [*arguments, *socket])

    async def share(self, machine, name, fault):
        is_new = self.shared.get(name) != self.published[name]
        self.hub.stalls = int(fault == "stalls")
        self.hub.corrupts = fault == "corrupts"
        self.hub.refusals = 2 * (fault == "limits")
        with self._monkeypatch.context() as patch:
            if fault == "full disks":
                patch.setattr(downloading, "disk_space_for", lambda *_: 0)
                patch.setattr("meshmoe.node.switch.preparing.disk_space_for", lambda *_: 0)
            answer = await self.clients[machine].post("/mesh/model", json={"name": name, "download": True})
        self.hub.stalls = 0
        self.hub.corrupts = False
        last = answer.text.splitlines()[-1]
        self.stored.add(name)
        if '"done":true' in last:
            self.shared[name] = self.published[name]
        else:
            assert is_new
            assert {"corrupts": "arrived damaged", "full disks": "disks lack"}[fault] in last

    async def unshare(self, machine, name):
        assert ((await self.command(machine, "model", "unshare", name)).exit_code == 0) == (name in self.shared)
        self.shared.pop(name, None)

    async def remove_here(self, machine, name):
        """Try to delete a shared model on one machine."""
        before = self.nodes[machine].shared.changes
        done = await self.command(machine, "rm", name, "--state", str(self.nodes[machine].settings.state_dir))
        assert done.exit_code != 0
        assert self.nodes[machine].shared.changes == before

    async def remove(self, name, *, is_b_off):
        has_stores = any(self.stores(machine, name) for machine in self.nodes)
        if is_b_off:
            await self.mesh.remove(self.nodes["b"])
            await self.until_met()
        done = await self.command("a", "rm", "--everywhere", name)
        assert done.exit_code == 0 or not has_stores, (done.output, done.exception)
        assert not self.stores("a", name)
        if is_b_off:
            assert done.exit_code or "will be deleted on b" in done.output
            await self.start("b")
        await until(lambda: not self.stores("b", name))
        self.shared.pop(name, None)
        self.stored.discard(name)

    def stores(self, machine, name):
        return [store for store in stores_in(self.mesh.directory / machine) if store.name == name]

    async def check(self):
        def agree():
            return all({one.name for one in node.shared.models()} == set(self.shared) for node in self.nodes.values())

        await until(agree)
        for name in NAMES:
            for client in self.clients.values():
                health = await client.get("/health", params={"model": name})
                answer = await complete(client, name, prompt=PROMPT, max_tokens=GREEDY.max_tokens)
                if name in self.shared:
                    assert tokens_of(answer) == self.shared[name]
                else:
                    assert (answer.status_code, health.status_code) == (404, 404), (name, answer.text)
        for machine in self.nodes:
            state = self.mesh.directory / machine
            named = {store.path for store in stores_in(state) if store.name in self.stored}
            assert set(stores_of(state)) == named, "no bytes stay on disk without a name"


@asynccontextmanager
async def open_world(directory, monkeypatch):
    monkeypatch.setattr(downloading, "STALL_S", 2.0)
    for kind in ("DATA", "STATE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(directory / kind))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    with open_catalog_hub() as hub:
        in_this_process(hub, monkeypatch)
        async with open_test_mesh(directory) as mesh:
            world = World(mesh, hub, monkeypatch)
            for machine in "ab":
                await world.start(machine)
            yield world
