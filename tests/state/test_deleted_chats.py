"""Every node learns the tags of deleted chats, however many there are, and no block of theirs stays."""

import time
from random import Random

import pytest
import trio

from meshmoe.core.chat_tags import is_of_deleted_chat, prefix_for, salt_for, tag_for
from meshmoe.engine.kvcache.layout import Prefix
from meshmoe.engine.scheduler.request import block_digests
from meshmoe.mesh.gossip.deletions import deletions_to_publish
from meshmoe.mesh.gossip.usage import CALLERS_SHOWN_MAX, KeyUsage, Usage
from meshmoe.mesh.gossip.values import pack
from meshmoe.state.deleted_chats import DeletedChats
from meshmoe.state.paths import DELETED_CHATS
from meshmoe.state.saved_prompts import KEPT_S


def test_all_blocks_of_a_chat_have_its_tag_and_still_differ():
    tag = tag_for(1)
    names = Prefix(False, block_digests([7] * 128, [], f"3 \0anna\0{salt_for(tag)}")).names()
    assert [name.startswith(prefix_for(tag)) for name in set(names)] == [True] * 4


@pytest.mark.parametrize("count", [1, 480, 2000])
def test_an_entry_covers_any_number_of_deletions_and_later_nodes_repeat_none(tmp_path, count):
    rng = Random(count)
    known = {rng.randbytes(4): int(time.time()) - rng.randrange(1000) for _ in range(count)}
    entry = deletions_to_publish(known, [])
    pack(entry)
    assert deletions_to_publish(known, [entry]).tags == ()
    folder = tmp_path / "read" / ("0" * 24)
    folder.mkdir(parents=True)
    for name in (*map(prefix_for, list(known)[:50]), b"other"):
        (folder / f"{name.hex()}.1.block").touch()

    async def main():
        deleted = DeletedChats(tmp_path)
        deleted.hear([*entry.tags, (b"late", int(time.time()) - KEPT_S - 1)])
        await deleted.add([])
        assert b"late" not in deleted.tags

    trio.run(main)
    assert [file.name for file in folder.iterdir()] == [f"{b'other'.hex()}.1.block"]
    assert all(is_of_deleted_chat(prefix_for(tag) + bytes(10), tmp_path / DELETED_CHATS) for tag in known)


def test_the_largest_entry_of_usage_fits():
    most = KeyUsage("x" * 16, *[(1 << 32) - 1] * 2, *[(1 << 53) - 1] * 3, (1 << 32) - 1)
    assert pack(Usage("x" * 16, 1 << 33, (most,) * CALLERS_SHOWN_MAX))
