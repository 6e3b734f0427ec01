"""Several nodes serve a model with looped layers, and generate one node's tokens even if one of them is killed."""

import random

import msgspec
import pytest
import trio

from meshmoe.core.messages import LayerRange
from meshmoe.engine.generation import GenerationRequest, TokenEvent
from meshmoe.engine.speculative import parse_draft_mode
from tests.model.inkling_models import LOOP, inkling_model, save_inkling
from tests.node.support import SEEDED, generating, open_test_mesh, written, written_alone
from tests.sharing.remote.pipelines import run_pipelines

pytestmark = pytest.mark.slow

PROMPT = tuple(random.Random(4).choices(range(3, 20), k=270))
LONG = msgspec.structs.replace(SEEDED, max_tokens=200)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_inkling(inkling_model(), tmp_path_factory.mktemp("looped"))


def test_the_loop_stays_on_one_node_whose_experts_may_be_on_a_peer(tmp_path, model):
    """No node can hold all experts of the loop."""
    (expected,) = trio.run(written_alone, model, [PROMPT], [SEEDED])

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            for name in "abc":
                await mesh.add(name, model, 0.4, drafts=parse_draft_mode("3"))
            await mesh.settle()
            for node in mesh.nodes:
                assert await written(node, PROMPT, SEEDED) == expected
                assert node.worker.serving.recent[-1].expert_calls_remote > 0
                stages = [stage for pipeline in node.worker.engine.backend.pipelines for stage in pipeline]
                assert not {edge for stage in stages for edge in (stage.begin, stage.end)} & set(LOOP[1:])

    trio.run(main)


def test_a_response_continues_when_the_node_with_the_loop_is_killed(tmp_path, model):
    (expected,) = trio.run(written_alone, model, [PROMPT], [LONG])

    async def main():
        async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as of_peer:
            home = await mesh.add("a", model, 1.0, drafts=parse_draft_mode("3"))
            others = mesh.nursery
            mesh.nursery = of_peer
            await mesh.add("b", model, 1.0)
            mesh.nursery = others
            await mesh.settle()
            run_pipelines(home, ((LayerRange("b", 1, LOOP.stop),),))
            found = []
            with trio.CancelScope(shield=True):
                async with generating(home, GenerationRequest(prompt_ids=PROMPT, sampling=LONG)) as events:
                    async for event in events:
                        if isinstance(event, TokenEvent):
                            found.append((event.token_id, event.logprob))
                        if len(found) == 10:
                            of_peer.cancel_scope.cancel()
            assert found == expected
            assert event.stats.retries and home.worker.client.calls_by_peer["b"]

    trio.run(main)
