"""``--draft-model`` on whole nodes."""

from __future__ import annotations

import weakref

import pytest
import trio

from meshmoe.cli.views.status_details import detail_lines
from meshmoe.cli.views.status_summary import summary_lines
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.engine.support import EDGE_12M, until
from tests.node.local.support import install
from tests.node.locks import is_unlocked
from tests.node.support import GREEDY, open_test_mesh, written, written_alone

PROMPT = (5, 90, 17, 44, 201, 8)


def shown(node):
    status = node.status()
    return " ".join(str(line) for line in (*summary_lines(status, 200), *detail_lines(status, 200, 200)))


def test_a_draft_model_with_another_vocabulary_is_off(tmp_path):
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "tiny")

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 1.0, draft_model=EDGE_12M)
            assert "edge-12m cannot draft for tiny: its vocabulary differs" in shown(node)

    trio.run(main)


@pytest.mark.slow
def test_a_switch_turns_it_off_and_a_switch_back_on(tmp_path):
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "tiny")
    small = install(model, tmp_path / "models", "Org/small")

    async def switch(node, path):
        await node.shared.commands.use(path)
        await until(lambda: node.status().serving.ready and node.status().model.name == path.name)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", model, 1.0, draft_model=small, drafts=parse_draft_mode("3"))
            await mesh.settle()
            assert [await written(node, PROMPT, GREEDY)] == await written_alone(model, [PROMPT], [GREEDY])
            _, own = node.status().serving.draft_sources
            assert own.source == "model"
            assert own.acceptance > 0.5
            assert f"small {own.acceptance:.0%} accepted" in shown(node)
            assert not is_unlocked(small)
            old = weakref.ref(node.worker.model.native)
            await switch(node, EDGE_12M)
            assert old() is None
            assert [one.source for one in node.status().serving.draft_sources] == ["lookup"]
            assert "small cannot draft for edge-12m: its vocabulary differs" in shown(node)
            assert len(await written(node, PROMPT, GREEDY)) == GREEDY.max_tokens
            await switch(node, model)
            assert (node.status().serving.draft_model, node.status().serving.draft_warning) == ("Org-small", "")

    trio.run(main)
