"""``meshmoe restart`` on each node of a mesh in turn, while the others answer requests."""

import sys

import pytest
import trio

from meshmoe.core.files import NO_SETTINGS_VARIABLE
from meshmoe.lab.local_mesh import open_local_mesh

pytestmark = pytest.mark.soak

ASKED = {"model": "default", "prompt": "The mesh is", "max_tokens": 24, "temperature": 0, "ignore_eos": True}


async def tokens_of(node):
    return (await node.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"]


async def held_experts(node):
    status = await node.status()
    layers = enumerate(status["coverage"]["holders_by_layer"])
    return {(layer, index) for layer, experts in layers for index, holders in enumerate(experts) if 0 in holders}


def stored_experts(directory):
    return set(directory.glob("*/state/models/*/experts/*"))


@pytest.mark.skipif(sys.platform == "win32", reason="the restarted process would have another id")
@pytest.mark.parametrize(("files", "capacity"), [("on one node", "75%"), ("on all nodes", "50%")])
def test_restarts_apply_settings_move_no_expert_and_fail_no_request(tmp_path, tiny, files, capacity):
    model = ["--model", str(tiny())]
    settings = tmp_path / "settings.toml"
    settings.touch()
    environment = {NO_SETTINGS_VARIABLE: "", "MESHMOE_SETTINGS": str(settings)}

    async def keep_asking(node, expected):
        while True:
            assert await tokens_of(node) == expected
            await trio.sleep(0.3)

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            flags = ("--threads", "1", "--capacity", capacity, "--groups", "off")
            nodes = [mesh.add(name, *flags, environment=environment) for name in "abc"]
            for node in nodes:
                node.prefix = ["env"]  # A forked node has no command line to repeat.
            nodes[0].start(*model)
            token = await mesh.join_token("a")
            for node in nodes[1:]:
                node.start("--peer", token, *(model if files == "on all nodes" else ()))
            await mesh.wait_serving()
            for node in nodes * 3:  # The plan follows these requests now, and not during the restarts.
                expected = await tokens_of(node)
                await trio.sleep(0.3)
            for node in nodes:
                await node.wait_status(lambda status: status["placement"]["quiet"], "done with planning")
            await mesh.wait_settled()
            held = {node: await held_experts(node) for node in nodes}
            custodies = {node: (await node.status())["custody"] for node in nodes}
            migrations = {node: (custody["given"], custody["taken"]) for node, custody in custodies.items()}
            stored = stored_experts(tmp_path)
            assert bool(stored) == (files == "on one node")
            settings.write_text('served-model-name = ["renamed"]\n')
            for node in nodes:
                async with trio.open_nursery() as asking:
                    for other in set(nodes) - {node}:
                        asking.start_soon(keep_asking, other, expected)
                    await trio.run_process([sys.executable, "-m", "meshmoe", "restart", "--socket", node.socket_path])
                    asking.cancel_scope.cancel()
                migrations[node] = (0, 0)
                await node.complete(ASKED | {"model": "renamed"})
                assert stored_experts(tmp_path) <= stored
                for other in nodes:  # It may hold more, which it has loaded from its own disk for a request.
                    assert await held_experts(other) >= held[other]
                    custody = (await other.status())["custody"]
                    assert (custody["given"], custody["taken"]) == migrations[other]

    trio.run(main)
