"""Chats and usage belong to people, on real nodes: through new keys, restarts, and nodes that are off."""

import pytest
import trio

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.api.chats.support import body_with, files_with, unpack_earlier_state
from tests.api.support import api_of, bearer
from tests.node.local.support import in_trio
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow


async def titles(client, key=None):
    answer = await client.get("/mesh/chats", headers=bearer(key))
    return sorted(chat["title"] for chat in answer.raise_for_status().json()["chats"])


async def until(condition):
    with trio.fail_after(120):
        while not condition():
            await trio.sleep(0.02)


async def new_key(local, name):
    return (await local.post("/mesh/keys", json={"name": name})).raise_for_status().json()


@in_trio
async def test_the_keys_and_chats_of_an_earlier_release_open_whole(tmp_path):
    keys = unpack_earlier_state(tmp_path / "desk")
    async with open_test_mesh(tmp_path) as mesh, api_of(await mesh.add("desk", None, 1.0, no_model=True)) as (local, _):
        for title, key in (("anna", keys["anna"]), ("ben", keys["ben"]), ("owner", None)):
            chat = (await local.get("/mesh/chats/one", headers=bearer(key))).json()
            file = chat["turns"][0]["files"][0]["id"]
            content = (await local.get(f"/mesh/chats/one/files/{file}", headers=bearer(key))).json()
            assert [(turn["text"], turn["answer"]) for turn in chat["turns"]] == [
                (f"{title}?", "Yes."),
                ("Why?", "Größe."),
            ]
            assert (chat["head"]["draft"]["text"], content["text"]) == ("a draft", f"a file of {title}")
            assert chat["head"]["settings"] == {"system": "Be brief.", "temperature": "0.5"}
            assert await titles(local, key) == [title]
        assert (await local.get("/mesh/chats", headers=bearer(keys["anna's revoked"]))).status_code == 401
        listed = (await local.get("/mesh/keys")).json()["keys"]
        assert [(key["revoked"], key["chats"]) for key in listed] == [(one, {"desk": 1}) for one in (1, 0, 0, 1)]

        (await local.post("/mesh/keys/anna/chats")).raise_for_status()
        assert await titles(local, keys["anna"]) == ["anna", "anna's revoked"]
        assert await titles(local, (await local.put("/mesh/keys/carl")).json()["key"]) == ["carl's revoked"]
        assert files_with(tmp_path, b"a file of guest")
        assert [browser["chats"] for browser in (await local.get("/mesh/keys")).json()["browsers"]] == [1]
        (await local.delete("/mesh/keys/anonymous/chats")).raise_for_status()
        assert not files_with(tmp_path, b"a file of guest")
        assert await titles(local) == ["owner"]


@in_trio
async def test_a_person_outlasts_a_key_and_is_erased_even_on_a_node_that_was_off(tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a, b = [await mesh.add(name, None, 1.0, no_model=True) for name in "ab"]
        async with api_of(a) as (a_local, _):
            async with api_of(b) as (b_local, _):
                lost = (await new_key(a_local, "anna"))["key"]
                await until(lambda: b.keys.table.find(lost))
                for client in (a_local, b_local):
                    await client.put("/mesh/chats/one", json=body_with("her secret"), headers=bearer(lost))
                key = (await b_local.put("/mesh/keys/anna")).json()["key"]
                assert await titles(b_local, key) == ["her secret"]
                assert (await b_local.get("/mesh/chats", headers=bearer(lost))).status_code == 401
                await until(
                    lambda: a.keys.table.find(key) and "b" in a.usage.chats_of(a.keys.table.people_named("anna"))
                )
                a.announce()
            await mesh.remove(b)
            assert (await a_local.delete("/mesh/keys/anna/chats")).status_code == 409
            assert (await a_local.delete("/mesh/keys/anna")).json()["chats"] == {"a": 1, "b": 1}
            other = await new_key(a_local, "anna")
            assert (other["earlier_chats"], await titles(a_local, other["key"])) == ({"a": 1, "b": 1}, [])
            await a_local.put("/mesh/chats/one", json=body_with("the new one's"), headers=bearer(other["key"]))
            assert (await a_local.delete("/mesh/keys/anna/chats")).json() == {}
            assert files_with(tmp_path, b"her secret") == [tmp_path / "b" / "chats.sqlite"]
            async with api_of(mesh.start("b", None, 1.0, no_model=True, peers=())):
                await until(lambda: not files_with(tmp_path / "b", b"her secret"))
            assert await titles(a_local, other["key"]) == ["the new one's"]


@pytest.mark.parametrize("is_off", [False, True])
@in_trio
async def test_two_nodes_keep_neither_text_nor_kv_blocks_of_a_deleted_chat(tmp_path, is_off):
    """The chat is on ``a``, and ``b`` has the model. Its usage must survive too."""

    def blocks():
        return set(tmp_path.rglob("*.block"))

    async def ask(chat_id, text):
        before = blocks()
        question = {"action": "send", "mode": "continue", "text": text, "model": "tutor"}
        (await local.post(f"/mesh/chats/{chat_id}/answer", json=question, headers=anna)).raise_for_status()
        while (chat := (await local.get(f"/mesh/chats/{chat_id}", headers=anna)).json())["progress"]:
            await trio.sleep(0.05)
        assert not chat["turns"][0]["is_failed"], chat["turns"][0]["note"]
        await until(lambda: len(blocks() - before) >= 3)

    def requests(node):
        return {usage.name: usage.requests for usage in node.status().usage}

    options = {
        "no_model": True,
        "local_models": (make_tiny_checkpoint("qwen3", tmp_path / "tutor"),),
        "kv_disk_bytes": 1 << 28,
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("meshmoe.engine.kvcache.disk.LONG_BLOCKS", 2)
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", None, 1.0, no_model=True)
            b = await mesh.add("b", None, 1.0, **options)
            async with api_of(a) as (local, _):
                async with api_of(b):
                    anna = bearer((await new_key(local, "anna"))["key"])
                    await until(lambda: any("tutor" in one.name for one in a.models.status()))
                    await ask("kept", "A telescope is an instrument. " * 5)
                    await ask("deleted", "My diagnosis is private. " * 5)
                    await until(lambda: requests(a) == {"anna": 2})
                    assert all(file.is_relative_to(tmp_path / "b") for file in blocks())
                    assert len({file.name[:12] for file in blocks()}) == 2
                    if is_off:
                        await mesh.remove(b)
                        await until(lambda: "b" not in a.network.gossip.view.nodes)
                    assert (await local.delete("/mesh/chats/deleted", headers=anna)).json() == {}
                assert requests(a) == {"anna": 2}
                if is_off:
                    b = mesh.start("b", None, 1.0, peers=(), **options)
                await until(lambda: len({file.name[:12] for file in blocks()}) == 1 and b.deleted_chats.tags)
                assert not files_with(tmp_path, b"diagnosis")
                assert requests(b) == {"anna": 2}
                (tag,) = b.deleted_chats.tags
                assert not [file for file in blocks() if tag.hex() in file.name[:12]]
            since_s = a.status().usage_since_s
            await mesh.remove(b)
            await mesh.remove(a)
            a = mesh.start("a", None, 1.0, no_model=True, peers=())
            await until(lambda: a.keys.table.records)
            assert (requests(a), a.status().usage_since_s) == ({"anna": 2}, since_s)
