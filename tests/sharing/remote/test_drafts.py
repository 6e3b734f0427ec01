"""A node drafts for a peer only from a KV cache that it has, and refuses malformed calls."""

import msgspec
import pytest
import torch

from meshmoe.core.messages import Lane, LayerRange
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import SamplingTable
from meshmoe.network.transfers.calls import pack_tensor
from meshmoe.transport.messages import DraftCall, DraftReply
from tests.model.mtp_layers import make_assistant
from tests.sharing.remote.kv.support import ENDLESS, LONG, ask, expected, long_model, run_mesh, until
from tests.sharing.remote.pipelines import run_pipelines


@pytest.mark.slow
def test_odd_calls_get_no_drafts_and_change_no_token(tmp_path):
    model = long_model("gemma4_text", tmp_path / "model")
    config = Checkpoint.open(model).config
    make_assistant(config, tmp_path / "assistant")
    layers = LayerRange("b", 1, config.num_hidden_layers)
    hidden = torch.ones(1, config.hidden_size)
    sampling = msgspec.structs.replace(ENDLESS, logprobs=None, drafts=parse_draft_mode("off"))

    async def case(mesh, home, last):
        messenger = home.network.messenger
        faults = last.network.messenger.faults
        replies = []
        messenger._handlers[DraftReply] = lambda _, decoded: replies.append(decoded.message)

        async def meanwhile():
            await until(lambda: not home.worker.engine.is_decoding(within_s=0.2))
            (key,) = last.worker.engine._layer_server.sequences._idle
            call = DraftCall(1, layers, key.name, len(LONG) + 3, (5,), 2, bytes(SamplingTable(top_p=1.0)))

            async def drafts(given=hidden, **changes):
                """Return the number of draft tokens, or None if the call has been blamed on its sender."""
                before = faults["bad_message"]
                await messenger.send(
                    "b", Lane.DATA, msgspec.structs.replace(call, **changes), tensor=pack_tensor(given)
                )
                await until(lambda: replies or faults["bad_message"] > before)
                return len(replies.pop().tokens) if replies else None

            assert await drafts() == 2
            assert await drafts(tokens=(5,) * 64, count=64) == 64
            assert await drafts(position=40) == 0, "the sliding window's pages may be another request's by now"
            assert await drafts(position=2000) == 0
            assert await drafts(sequence=key.name + 1) == 0
            assert await drafts(layers=LayerRange("b", 0, 77)) == 0
            assert await drafts(hidden * torch.nan) is not None
            assert await drafts(hidden[:, :7].contiguous()) is None
            assert await drafts(tokens=()) is None
            assert await drafts(tokens=(config.vocab_size,)) is None
            assert await drafts(sampling=bytes(SamplingTable(top_p=torch.nan))) is None
            assert await drafts(sampling=bytes(SamplingTable(top_p=1.0, adjustments=1)) + bytes(16)) is None

        run_pipelines(home, ((layers,),))
        found = await ask(home, LONG, sampling, meanwhile)
        assert found.tokens == await expected(model, LONG, sampling)
        assert not found.stats.retries

    run_mesh(tmp_path, model, case, draft_model=tmp_path / "assistant")
