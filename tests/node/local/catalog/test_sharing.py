"""Whatever users share and delete, and whatever the hub does, a name gets its own weights or a true refusal."""

import logging
import random
import shutil
from contextlib import asynccontextmanager

import pytest
import trio
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.places import stores_in
from meshmoe.node.switch import downloading
from meshmoe.state.paths import stores_of
from meshmoe.status.schema import DISK_FULL
from tests.library.hub.catalog_hub import open_catalog_hub
from tests.library.hub.hub_in_process import in_this_process
from tests.node.local.support import client_of, complete, in_trio, tokens_of
from tests.node.support import GREEDY, READY_TIMEOUT_S, open_test_mesh, written_alone

pytestmark = pytest.mark.slow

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


@pytest.mark.parametrize("seed", range(2))
@in_trio
async def test_random_sharing_and_deleting_agree_with_a_dictionary(tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    async with open_world(tmp_path, monkeypatch) as world:
        for name in NAMES:
            await world.publish(name)
        verbs = [*FAULTS, "none", "unshare", "rm", "rm everywhere", "rm while off"]
        for verb in ["none", *draw.sample(verbs, len(verbs))]:
            machine = draw.choice("ab")
            name = draw.choice(NAMES if verb in FAULTS else sorted(world.shared) or NAMES)
            logger.warning("%s on %s: %s", verb, machine, name)
            if verb in FAULTS:
                if verb != "none" or draw.random() < 0.5:
                    await world.publish(name)
                await world.share(machine, name, verb)
            elif verb == "unshare":
                await world.unshare(machine, name)
            elif verb != "rm":
                await world.remove(name, is_b_off=verb == "rm while off")
            elif name in world.shared:
                await world.remove_here(machine, name)
            await world.check()


@in_trio
async def test_a_model_with_minimaxs_shape_takes_five_limited_requests_per_node_and_file(tmp_path, monkeypatch):
    sizes = {"num_hidden_layers": 62, "num_experts": 256, "num_experts_per_tok": 8, "moe_intermediate_size": 2}
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "published", max_shard_bytes=12 << 20, changes=sizes)
    async with open_world(tmp_path, monkeypatch) as world:
        world.hub.publish("acme/large", directory)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.nodes["a"].shared.commands.use, "acme/large")
            await until(lambda: world.nodes["a"].switcher.ledger.loading)
            nursery.cancel_scope.cancel()
        assert len([file for file in world.hub.limited if file.endswith(".safetensors")]) > 1
        assert max(world.hub.limited.values()) <= 5 * len(world.nodes), world.hub.limited


@in_trio
async def test_show_names_the_context_that_the_status_has(tmp_path, monkeypatch):
    async with open_world(tmp_path, monkeypatch) as world:
        await world.publish("acme/chat")
        await until(lambda: all(peer.memory_offer for peer in world.nodes["a"].status().peers))
        assert "fits with an estimated context" in (await world.command("a", "show", "acme/chat")).output
        await world.share("a", "acme/chat", "none")
        tokens = world.nodes["a"].status().model.context_tokens
        for name in ([], ["acme/chat"]):
            assert f"its present context of {tokens:,} tokens" in (await world.command("a", "show", *name)).output


@in_trio
async def test_the_status_and_health_tell_what_an_unattended_site_lacks(tmp_path, monkeypatch):
    async with open_world(tmp_path, monkeypatch) as world:
        for name in NAMES[:2]:
            await world.publish(name)
            await world.share("a", name, "none")
        a = world.nodes["a"]

        async def health(name):
            return await world.clients["a"].get("/health", params={"model": name})

        await until(lambda: len(a.status().shared_models[1].stored_shares) == 2)
        assert [(await health(name)).status_code for name in (*NAMES, "default")] == [200, 200, 404, 200]
        assert "acme" not in (await health("other/chat")).text

        with monkeypatch.context() as patch:
            usage = shutil.disk_usage(tmp_path)
            patch.setattr(
                shutil, "disk_usage", lambda path: usage._replace(free=0) if path == tmp_path / "b" else usage
            )
            world.nodes["b"].shared.disks.wake()
            await until(lambda: [peer.disk_problem for peer in a.status().peers] == ["", DISK_FULL])

        await world.mesh.remove(world.nodes["b"])
        await world.until_met()
        refusal = await health(NAMES[0])
        assert (refusal.status_code, "start b" in refusal.text) == (503, True)
        assert (await complete(world.clients["a"], NAMES[0])).status_code == 503
