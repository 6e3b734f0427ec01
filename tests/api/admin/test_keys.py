"""``meshmoe key`` against a real node."""

import json

import pytest
import trio
from click.testing import CliRunner

from meshmoe.cli.main import cli
from tests.api.support import api_of, bearer
from tests.node.local.support import in_trio
from tests.node.support import open_test_mesh


@pytest.mark.slow
@in_trio
async def test_a_key_is_created_listed_and_revoked_and_opens_a_port_for_others(tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True)

        async def key(*words):
            arguments = ["key", *words, "--socket", str(node.settings.socket_path)]
            return await trio.to_thread.run_sync(CliRunner().invoke, cli, arguments)

        async with api_of(node):
            assert "no keys" in (await key("list")).stdout
            secret = (await key("new", "José", "--admin")).stdout.strip()
            for words in (["new", "josé"], ["new", "a b"], ["new", "a/b"], ["revoke", "nobody"], ["revoke", ".."]):
                refused = await key(*words)
                assert (refused.exit_code > 0, refused.stderr.count("\n")) == (True, 1), refused.output
            assert (await key("list")).stdout.split()[3:5] == ["José", "administrator"]
        with pytest.MonkeyPatch.context() as patch:  # The port stays on loopback, and counts as one for others.
            patch.setattr("meshmoe.api.http.server.is_loopback_name", lambda _: False)
            async with api_of(node) as (_, tcp):
                assert (await tcp.get("/api/version")).status_code == 401
                assert (await tcp.get("/api/version", headers=bearer(secret))).status_code == 200
                assert (await key("revoke", "José")).exit_code == 0
                assert (await tcp.get("/api/version", headers=bearer(secret))).status_code == 401
                listed = (await key("list", "--json")).stdout
        assert (json.loads(listed)["keys"][0]["revoked"], secret in listed) == (True, False)
