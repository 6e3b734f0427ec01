"""Runs whole nodes that form a group."""

from __future__ import annotations

import trio

from meshmoe.engine.speculative import OFF
from tests.node.support import open_test_mesh
from tests.sharing.remote.kv.conftest import patient  # noqa: F401
from tests.sharing.remote.kv.support import until


def run(directory, model, case, names="ab", share=1.0, **settings):
    """Run ``case(mesh, *nodes)``. A setting named after a node is a dict of that node's own settings."""
    own = {name: {"drafts": OFF, "groups": "always", **settings.pop(name, {})} for name in names}

    async def main():
        async with open_test_mesh(directory) as mesh:
            nodes = [await mesh.add(name, model, share, **(own[name] | settings)) for name in names]
            with trio.fail_after(120):
                await mesh.settle()
                await case(mesh, *nodes)

    trio.run(main)


def led(node):
    return node.worker.engine.backend.group


async def formed(leader, *others):
    await until(lambda: led(leader) is not None and len(led(leader).members) == 1 + len(others))
    await until(lambda: all(leader.settings.node in node.worker.engine.backend.peer_groups for node in others))


def passes(node):
    """The decode passes that a node has computed for others."""
    return node.worker.engine._layer_server.decode_steps
