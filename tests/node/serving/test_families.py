"""Every family, with the irregular sizes of its published models, serves in a whole node."""

import httpx2
import pytest
import torch
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.client.answer import NO_TLS
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.lab.models.tiny import ALL_FAMILIES, make_tiny_checkpoint, tiny_config
from meshmoe.native.library import Mixer
from meshmoe.node.measure import calibration
from tests.families import sample_ids, stock_model
from tests.node.serving.irregular import IRREGULAR
from tests.node.support import READY_TIMEOUT_S, open_test_mesh

PROMPT = sample_ids(1, 36)[0].tolist()
"""Longer than a KV block and the sliding windows."""


def test_no_family_is_left_out():
    assert FAMILIES.keys() <= {tiny_config(family).model_type for family in ALL_FAMILIES}
    assert IRREGULAR.keys() <= set(ALL_FAMILIES)


@pytest.mark.parametrize("family", ALL_FAMILIES)
@pytest.mark.slow_after(1)
def test_a_node_serves_what_transformers_computes(family, tmp_path, monkeypatch):
    monkeypatch.setattr(calibration, "MOMENTS", 1)
    directory = make_tiny_checkpoint(family, tmp_path / "model", changes=IRREGULAR.get(family))

    async def main():
        async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as nursery:
            node = await mesh.add("a", directory, 1.0)
            with trio.fail_after(READY_TIMEOUT_S):
                while not node.status().serving.ready:
                    await trio.sleep(0.02)
            await nursery.start(serve_api, node, node.settings.socket_path)
            choice = await _complete(node)
            times = await calibration.measure_experts(node.worker.engine)
            assert times.byte_s < 1
            assert (node.worker.model.native is not None) == (node.worker.model.source.family in FAMILIES)
            _check_sizes(node.worker.placement.model, node.worker.model)
            nursery.cancel_scope.cancel()
        return choice

    choice = trio.run(main)
    ids = choice["meshmoe"]["token_ids"]
    with torch.no_grad():
        output = stock_model(directory)(input_ids=torch.tensor([PROMPT + ids[:-1]]), use_cache=False, logits_to_keep=3)
    expected = output.logits[0].log_softmax(1)[range(len(ids)), ids]
    assert choice["logprobs"]["token_logprobs"] == pytest.approx(expected.tolist(), abs=1e-4)


async def _complete(node):
    transport = httpx2.AsyncHTTPTransport(verify=NO_TLS, uds=str(node.settings.socket_path))
    request = {"prompt": PROMPT, "max_tokens": 3, "ignore_eos": True, "logprobs": 0, "meshmoe": {"token_ids": True}}
    async with httpx2.AsyncClient(transport=transport, base_url="http://node", timeout=READY_TIMEOUT_S) as client:
        response = await client.post("/v1/completions", json={**request, "temperature": 0})
    assert response.status_code == 200, response.text
    return response.json()["choices"][0]


def _check_sizes(placed, model):
    """Placement has read from the headers what the engine has found in the loaded model."""
    assert placed.top_k == model.sizes.top_k
    assert placed.streams * placed.row_bytes == model.sizes.hidden * model.dtype.itemsize
    unpadded = getattr(model.trunk.config, "unpadded_vocab_size", None)  # Inkling has no logits for its padding.
    assert placed.vocabulary == (unpadded or model.sizes.vocabulary)
    layers = () if model.native is None else model.native.layers
    if any(layer.mixer in (Mixer.LATENT, Mixer.COMPRESSED) or layer.blocks for layer in layers):
        assert 0 < placed.kv_bytes <= model.cache.token_bytes  # blocks also have padding and the indexers' keys
    elif any(layer.window_tokens for layer in model.shape.attention):
        assert 0 < placed.kv_bytes < model.cache.token_bytes  # of a long prompt, such layers keep only a part
    else:
        assert placed.kv_bytes == model.cache.token_bytes
