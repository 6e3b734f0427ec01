"""Whatever users share and delete, and whatever the hub does, a name gets its own weights or a true refusal."""

import random
import shutil

import pytest
import trio

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.status.schema import DISK_FULL
from tests.node.local.catalog.shared_world import FAULTS, NAMES, logger, open_world, until
from tests.node.local.support import complete, in_trio

pytestmark = pytest.mark.slow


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
