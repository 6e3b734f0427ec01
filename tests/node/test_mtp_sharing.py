"""The MTP layer travels between whole nodes."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.native.drafters.mtp import MtpSequence
from meshmoe.engine.engine import open_engine
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp_files import find_mtp
from meshmoe.node import mtp_sharing
from tests.engine.batches import IDS
from tests.engine.support import until
from tests.model.mtp_layers import make_with_mtp
from tests.node.support import SEEDED, open_test_mesh, written, written_alone
from tests.sharing.remote.pipelines import run_pipelines

PROMPT = (5, 90, 17, 44, 201, 8)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_with_mtp("deepseek_v3", tmp_path_factory.mktemp("mtp") / "tiny")


@pytest.mark.slow
def test_a_node_fetches_the_layer_drafts_with_it_and_passes_it_on(tmp_path, model):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 1.0)
            b = await mesh.add("b", None, 1.0)
            await mesh.settle()
            await until(lambda: b.worker.mtp_digest is not None)
            assert b.worker.mtp_digest == a.worker.mtp_digest
            drafting = msgspec.structs.replace(SEEDED, drafts=parse_draft_mode("2"))
            assert [await written(b, PROMPT, drafting)] == await written_alone(model, [PROMPT], [SEEDED])
            assert {one.source: one.proposed for one in b.status().serving.draft_sources}["mtp"] > 0

            a.worker.mtp_digest = a.unit_server.mtp = None
            c = await mesh.add("c", None, 1.0)
            await until(lambda: c.worker.engine.backend.mtp is not None)
            await mesh.remove(b)
            again = await mesh.add("b", None, 1.0)
            assert again.worker.model.mtp is not None, "it is loaded from the store"

    trio.run(main)


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 1])
def test_the_layer_sees_the_whole_prompt_if_a_peer_computes_the_last_layer(tmp_path, model, first, monkeypatch):
    prompt = tuple(IDS[:300])
    drafting = msgspec.structs.replace(SEEDED, drafts=parse_draft_mode("2"), max_tokens=6)
    drafted = []
    logits = MtpSequence.logits

    def recorded(sequence, ids, ahead):
        found = logits(sequence, ids, ahead)
        drafted.append((sequence._sequence.length - len(ahead), found.tolist()))
        return found

    monkeypatch.setattr(MtpSequence, "logits", recorded)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            home = await mesh.add("a", model, 1.0)
            await mesh.add("b", model, 1.0)
            await mesh.settle()
            async with open_engine(home.worker.model, home.worker.engine.pool) as engine:
                drafted.clear()
                expected = await written(engine, prompt, drafting)
            alone = drafted[0]
            assert alone[0] == len(prompt)
            run_pipelines(home, ((LayerRange("b", first, len(home.worker.model.native.layers)),),))
            drafted.clear()
            assert await written(home, prompt, drafting) == expected
            assert home.worker.client.pipeline_calls["answered"]
            assert drafted[0] == alone
            await until(lambda: home.network.gossip.view.nodes["b"].info.mtp_reads_prompts)

    trio.run(main)


def test_only_the_announced_layer_is_kept(tmp_path, model):
    unit = find_mtp(Checkpoint.open(model)).unit()

    async def fetch_to(peer, _, out):
        out.write(unit.read(0, unit.size_bytes - (peer == "truncates")))

    network, file = SimpleNamespace(unit_client=SimpleNamespace(fetch_to=fetch_to)), tmp_path / "mtp.bin"
    offers = {"truncates": unit.digest.hex(), "has another": "ab" * 20}
    assert not trio.run(mtp_sharing._fetch, network, offers, file)
    assert not list(tmp_path.iterdir())
    assert trio.run(mtp_sharing._fetch, network, offers | {"right": unit.digest.hex()}, file)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [unit.read(0, unit.size_bytes)]
