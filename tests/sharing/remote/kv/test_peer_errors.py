"""Whatever fails in a peer's KV cache, each step is answered once, its blocks are freed, and the tokens are right."""

import pytest

from meshmoe.engine.kvcache.blocks import KvSequence
from meshmoe.engine.scheduler.layer_server import LayerServer
from tests.sharing.remote.kv.prefixes import at
from tests.sharing.remote.kv.support import ENDLESS, SHORT, ask, expected, run_mesh, until
from tests.sharing.remote.pipelines import run_pipelines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "first"),
    [("publish", 0), ("publish", 3), ("publish_new", 0), ("publish_new", 1), ("set_positions", 2), ("archive", 0)],
)
def test_a_peer_runs_out_of_memory_from_some_call_on(tmp_path, model, monkeypatch, method, first):
    original = getattr(KvSequence, method)
    submit = LayerServer.submit
    calls = []
    steps = []

    def fail_for_peers(sequence, *arguments):
        if sequence.origin is not None:
            calls.append(method)
            if len(calls) > first:
                raise MemoryError
        original(sequence, *arguments)

    def watch(server, step):
        answers = []
        steps.append(answers)

        def answer(result):
            answers.append(result)
            step.answer(result)

        submit(server, step._replace(answer=answer))

    async def case(mesh, a, b):
        tokens = await expected(model, SHORT, ENDLESS)
        monkeypatch.setattr(KvSequence, method, fail_for_peers)
        monkeypatch.setattr(LayerServer, "submit", watch)
        run_pipelines(a, at(b))
        assert (await ask(a, SHORT, ENDLESS)).tokens == tokens
        sequences = b.worker.engine._layer_server.sequences
        blocks = b.worker.engine.backend.blocks._blocks
        await until(lambda: all(steps) and not sequences.busy and not any(block.users for block in blocks))
        assert len(calls) > first
        assert {len(answers) for answers in steps} == {1}

    run_mesh(tmp_path, model, case, kv_sharing="off")
