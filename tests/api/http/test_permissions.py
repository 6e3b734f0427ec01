"""Every route, with every kind of key, on the socket and on the port of a real node."""

import re

import pytest
import trio
from starlette.responses import Response

from meshmoe.api.http import app
from tests.api.support import api_of, bearer
from tests.node.local.support import in_trio
from tests.node.support import open_test_mesh

API_KEY = "a-key-of-sixteen-characters"

OPEN = {"/", "/page/x", "/health", "/mesh/session"}
CHANGING = {"/api/create", "/api/copy", "/api/delete", "/mesh/model", "/mesh/leave", "/mesh/restart", "/mesh/trace"}
SOCKET_ONLY = {
    *("/mesh/address", "/mesh/fallbacks", "/mesh/page", "/mesh/rotate", "/mesh/expel", "/mesh/forget"),
    *(
        "/mesh/own-token",
        "/mesh/tokens",
        "/mesh/tokens/x",
        "/mesh/keys",
        "/mesh/keys/x",
        "/mesh/keys/x/chats",
        "/mesh/state",
        "/mesh/files",
    ),
}
"""Written down a second time, so that a mistake in the table does not pass for the rule."""


async def status_of(client, key):
    return (await client.get("/api/version", headers=bearer(key))).status_code


async def until(condition):
    with trio.fail_after(120):
        while not await condition():
            await trio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("api_key", [None, API_KEY])
@in_trio
async def test_every_route_with_every_key(tmp_path, monkeypatch, api_key):
    routes = [
        (method, re.sub(r"\{.*?\}", "x", route.path))
        for route in app.ROUTES
        for method in (route.methods or {"POST"}) - {"HEAD"}
    ]
    for route in app.ROUTES:  # Only the gate is tested, and nothing must stop the node.
        monkeypatch.setattr(route, "app", Response(status_code=204))
    paths = {path for _, path in routes}

    async def refusals(client, key):
        answers = {one: await client.request(*one, headers=bearer(key)) for one in routes}
        return {path: answer.status_code for (_, path), answer in answers.items() if answer.status_code != 204}

    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True)
        keeper = node.keeper()
        user, admin, revoked = [(await keeper.new_key(name, is_admin=name != "u")).key for name in "uar"]
        await keeper.revoke_key("r")
        for_user = dict.fromkeys((CHANGING | SOCKET_ONLY) & paths, 403)
        for_admin = dict.fromkeys(SOCKET_ONLY, 403)
        for_stranger = dict.fromkeys(paths - OPEN, 401)
        async with api_of(node, api_key=api_key) as (local, tcp):
            for client in (local, tcp):
                assert await refusals(client, user) == for_user
                assert await refusals(client, admin) == for_admin
                assert await refusals(client, revoked) == for_stranger
                assert await refusals(client, user[:-2]) == for_stranger
            assert await refusals(local, None) == {}
            assert await refusals(tcp, None) == (for_stranger if api_key else for_user)
            assert await refusals(tcp, API_KEY) == (for_admin if api_key else for_user)
        async with api_of(node, api_key=revoked) as (_, tcp):  # as from a shell in which it is $MESHMOE_API_KEY
            assert await refusals(tcp, revoked) == for_stranger


@pytest.mark.slow
@in_trio
async def test_a_key_holds_on_all_nodes_and_so_does_its_revocation(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.network.admission_driver._DIGEST_INTERVAL_S", 3600)  # nothing may wait for that
    monkeypatch.setattr("meshmoe.api.http.middleware._REVOKED_GRACE_S", 3600.0)
    async with open_test_mesh(tmp_path) as mesh:
        a, b, c = [await mesh.add(name, None, 1.0, no_model=True) for name in "abc"]
        async with api_of(a, api_key=API_KEY) as (a_local, a_tcp), api_of(b) as (b_local, b_tcp):
            key = (await b_local.post("/mesh/keys", json={"name": "anna"})).json()["key"]

            async def is_known_everywhere():
                return all(node.security.member_list.keys.find(key) for node in (a, c))

            await until(is_known_everywhere)
            assert await status_of(a_tcp, key) == 200
            await mesh.remove(c)
            await trio.to_thread.run_sync(c.security.write)
            async with b_tcp.stream("GET", "/mesh/events", headers=bearer(key)) as events:
                assert (await a_local.delete("/mesh/keys/anna")).status_code == 200
                last = (await events.aread()).split(b"\n\n")[-2]
                assert last.startswith(b'event: error\ndata: {"error":{"message":"the API key has been revoked')
            assert [await status_of(client, key) for client in (a_tcp, b_tcp)] == [401, 401]
            assert [one["revoked"] for one in (await b_local.get("/mesh/keys")).json()["keys"]] == [True]
            async with api_of(mesh.start("c", None, 1.0, no_model=True, peers=())) as (_, c_tcp):
                assert await status_of(c_tcp, key) == 401
    assert not [file for file in tmp_path.rglob("*") if file.is_file() and key[4:].encode() in file.read_bytes()]


@pytest.mark.slow
@in_trio
async def test_responses_and_cached_prefixes_stay_with_their_key(tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0)
        anna, bob = [bearer((await node.keeper().new_key(name, is_admin=False)).key) for name in ("anna", "bob")]
        async with api_of(node) as (local, tcp):

            async def cached(client, headers):
                body = {"prompt": "A secret plan. " * 40, "max_tokens": 1}
                usage = (await client.post("/v1/completions", json=body, headers=headers)).json()["usage"]
                return usage["prompt_tokens_details"]["cached_tokens"] > 0

            callers = [(tcp, anna), (tcp, bob), (tcp, {}), (local, {}), (local, anna)]
            assert [await cached(*caller) for caller in callers] == [False, False, False, False, True]

            body = {"input": "Hello", "max_output_tokens": 16}
            response = (await tcp.post("/v1/responses", json=body, headers=anna)).json()
            path = f"/v1/responses/{response['id']}"
            item = [{"type": "item_reference", "id": response["output"][0]["id"]}]
            for headers, is_own in ((bob, False), ({}, False), (anna, True)):
                answers = [
                    await tcp.get(path, headers=headers),
                    await tcp.get(f"{path}/input_items", headers=headers),
                    await tcp.post(
                        "/v1/responses", json=body | {"previous_response_id": response["id"]}, headers=headers
                    ),
                    await tcp.post("/v1/responses", json=body | {"input": item}, headers=headers),
                    await tcp.delete(path, headers=headers),
                ]
                assert [answer.is_success for answer in answers] == [is_own] * 5
