"""Pictures whose first layers a peer computes: the tokens that transformers writes."""

from __future__ import annotations

import io

import pytest
import torch
import trio

from meshmoe.core.messages import LayerRange
from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from tests.node.support import generating, open_test_mesh
from tests.sharing.remote.pipelines import run_pipelines
from tests.variants import slow_except
from tests.vision_models import continued, noise, prompted, seeing

COUNT = 12


@pytest.mark.parametrize("layers", slow_except([2, 3], 2))
@pytest.mark.parametrize("family", slow_except(["idefics3", "qwen3_vl_moe"], "qwen3_vl_moe"))
def test_a_peer_computes_what_another_node_sees(family, layers, tmp_path):
    model_dir = tmp_path / "model"
    model_dir.mkdir()
    model, processor = seeing(model_dir, family)
    given = prompted(processor, [noise(1, 200, 150)], "See?")
    wanted = continued(model, given, COUNT)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            asker = await mesh.add("asker", model_dir, 0.4)
            await mesh.add("holder", model_dir, 1.0)
            await mesh.settle()
            run_pipelines(asker, ((LayerRange("holder", 0, layers),),))
            out = io.BytesIO()
            noise(1, 200, 150).save(out, "PNG")
            look = await asker.shared.loaded().vision.look(out.getvalue())
            ids = tuple(given["input_ids"][0].tolist())
            asked = GenerationRequest(prompt_ids=ids, sampling=SamplingParams(max_tokens=COUNT, ignore_eos=True))
            for _ in range(2):  # the second time it is known, at home and at the peer
                async with generating(asker, asker.shared.loaded().vision.place(asked, [look])) as events:
                    assert [event.token_id async for event in events if isinstance(event, TokenEvent)] == wanted
            assert asker.worker.client.pipeline_calls["answered"] > COUNT

    trio.run(main)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen4_exp", "glm5_next"])
def test_images_in_streams_have_transformers_values_and_the_same_bits_on_two_nodes(family, tmp_path):
    """Chunks of seven tokens end inside the images, and inside the blocks that the sparse indexers pool."""
    model_dir = tmp_path / "model"
    model_dir.mkdir()
    model, processor = seeing(model_dir, family)
    images = [noise(1, 200, 150), noise(2, 14, 70)]
    given = prompted(processor, images, "See?")
    model.generation_config.eos_token_id = None
    with torch.no_grad():
        found = model.generate(
            **given, max_new_tokens=40, do_sample=False, output_logits=True, return_dict_in_generate=True
        )
    best = torch.cat(found.logits).log_softmax(1).max(1)

    async def generate(node, salt):
        looks = []
        for image in images:
            file = io.BytesIO()
            image.save(file, "PNG")
            looks.append(await node.shared.loaded().vision.look(file.getvalue()))
        sampling = SamplingParams(max_tokens=40, ignore_eos=True, logprobs=0)
        asked = GenerationRequest(prompt_ids=tuple(given["input_ids"][0].tolist()), sampling=sampling, cache_salt=salt)
        async with generating(node, node.shared.loaded().vision.place(asked, looks)) as events:
            return [(event.token_id, event.logprob) async for event in events if isinstance(event, TokenEvent)]

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            home = await mesh.add("home", model_dir, 1.0)
            await mesh.settle()
            alone = await generate(home, "")
            assert [token for token, _ in alone] == best.indices.tolist()
            assert [logprob for _, logprob in alone] == pytest.approx(best.values.tolist(), abs=2e-4)
            assert await generate(home, "") == alone, "from the prefix cache"
            await mesh.add("peer", model_dir, 1.0)
            await mesh.settle()
            home.worker.engine.backend.chunk = lambda begin, _, length: min(7, length - begin)
            calls = home.worker.client.pipeline_calls
            for layers in ((0, 2), (2, 4), (0, 4)):
                run_pipelines(home, ((LayerRange("peer", *layers),),))
                before = calls["answered"]
                assert await generate(home, str(layers)) == alone
                assert calls["answered"] - before > given["input_ids"].shape[1] // 7
            assert not calls["failed"]

    trio.run(main)
