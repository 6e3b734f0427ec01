"""A model has more token ids than its tokenizer, and can write them: a node reads again whatever it has written."""

import httpx2
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.client.answer import NO_TLS
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.node.support import open_test_mesh


def test_ids_that_only_the_model_has_are_taken_back(tmp_path):
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")

    async def main():
        async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as nursery:
            node = await mesh.add("a", directory, 1.0)
            await mesh.settle()
            await nursery.start(serve_api, node, node.settings.socket_path)
            last = node.shared.loaded().vocabulary_size - 1
            assert last >= len(node.shared.loaded().tokenizer)
            transport = httpx2.AsyncHTTPTransport(verify=NO_TLS, uds=str(node.settings.socket_path))
            async with httpx2.AsyncClient(transport=transport, base_url="http://node", timeout=60) as client:
                asked = {"max_tokens": 2, "logit_bias": {str(last): 100}, "meshmoe": {"token_ids": True}}
                for prompt in ([5], [5, last, last]):
                    answer = await client.post("/v1/completions", json={**asked, "prompt": prompt, "echo": True})
                    assert answer.status_code == 200, answer.text
                    assert answer.json()["choices"][0]["meshmoe"]["token_ids"] == [last, last]
                asked = {"prompt": "a", "context": [5, last], "stream": False, "options": {"num_predict": 1}}
                assert (await client.post("/api/generate", json=asked)).json()["context"][:2] == [5, last]
                refused = await client.post("/v1/completions", json={"prompt": [last + 1]})
                assert f"vocabulary of {last + 1} tokens" in refused.json()["error"]["message"]
            nursery.cancel_scope.cancel()

    trio.run(main)
