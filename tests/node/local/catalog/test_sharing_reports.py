"""Accidents with downloads that users of Ollama, llama.cpp, huggingface_hub and exo have reported, tried on a mesh."""

import errno
import shutil

import pytest
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import raise_write_error
from meshmoe.library.hub.staging import Staging
from meshmoe.node.switch import downloading
from tests.node.local.catalog.shared_world import open_world, until
from tests.node.local.support import in_trio
from tests.node.support import READY_TIMEOUT_S

pytestmark = pytest.mark.slow

NAME = "acme/chat"
OTHER = "other/chat"


async def share_new(world, *names):
    for name in names:
        await world.publish(name)
        await world.share("a", name, "none")


@pytest.mark.parametrize(("is_waiting", "spelling"), [(True, NAME), (False, "ACME/Chat")])
@in_trio
async def test_a_new_template_replaces_a_model_without_a_download_of_weights(
    tmp_path, monkeypatch, is_waiting, spelling
):
    async with open_world(tmp_path, monkeypatch) as world:
        monkeypatch.setattr(downloading, "STALL_S", READY_TIMEOUT_S)  # The others would download a slow node's part.
        await share_new(world, NAME, *[OTHER] * is_waiting)
        directory = world.directories[NAME]
        (directory / "chat_template.jinja").write_text("{{ messages[0].content }} Answer:")
        world.hub.publish(NAME, directory)
        world.hub.sent_bytes = 0
        assert await world.nodes["b"].shared.commands.use(spelling) == (NAME, True)
        weights = (directory / "model.safetensors").read_bytes()
        header_bytes = 8 + int.from_bytes(weights[:8], "little")
        assert world.hub.sent_bytes <= 4 * header_bytes < len(weights) / 2
        await until(lambda: all(len(world.stores(machine, NAME)) == 1 for machine in "ab"))
        for machine in "ab":
            assert (world.stores(machine, NAME)[0].path / "chat_template.jinja").read_text().endswith("Answer:")
        await world.remove_here("a", NAME)
        await world.check()


@in_trio
async def test_a_known_model_needs_no_hub_unless_it_was_deleted_by_hand(tmp_path, monkeypatch):
    async with open_world(tmp_path, monkeypatch) as world:
        await share_new(world, NAME, OTHER)
        world.hub.refusals = 1000
        done = await world.command("a", "model", "use", NAME)
        assert (done.exit_code, world.hub.refusals) == (0, 1000), done.output
        world.hub.refusals = 0
        for machine in "ab":
            shutil.rmtree(world.stores(machine, OTHER)[0].path)
        done = await world.command("a", "model", "use", OTHER)
        assert done.exit_code == 0, (done.output, done.exception)
        await world.check()


@in_trio
async def test_a_download_that_was_deleted_or_has_filled_the_disk_can_be_repeated(tmp_path, monkeypatch):
    async def download(reason):
        with pytest.raises(MeshmoeError, match=reason):
            await world.nodes["a"].shared.commands.use(NAME)

    def fill_disk(staging, _content):
        raise_write_error(staging.directory, OSError(errno.ENOSPC, "No space left on device"), 1)

    async with open_world(tmp_path, monkeypatch) as world:
        await world.publish(NAME)
        world.hub.stalls = 1000
        async with trio.open_nursery() as nursery:
            nursery.start_soon(download, "cancelled")
            await until(lambda: world.hub.stalls < 1000 and all(world.stores(machine, NAME) for machine in "ab"))
            await world.remove(NAME, is_b_off=False)
        world.hub.stalls = 0
        await world.check()

        with monkeypatch.context() as patch:
            patch.setattr(Staging, "append_to_trunk", fill_disk)
            await download("disk|space")
        assert world.stores("a", NAME)
        await world.remove(NAME, is_b_off=False)
        await world.check()

        await world.share("a", NAME, "none")
        await world.check()
