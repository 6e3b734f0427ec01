"""Models that somebody has published, fetched by name: three nodes write what transformers does, also when one dies."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any

import pytest
import torch
import trio
from transformers import AutoModelForCausalLM, AutoTokenizer

from meshmoe.lab.local_mesh import open_local_mesh
from tests.processes.published_models import NAMES, answered, fetched

pytestmark = [pytest.mark.mesh, pytest.mark.slow]  # `make test` needs no network

QUESTION = "What is the capital of France?"
STORY = "Explain in five sentences why the sky is blue."
TOKENS = 64


def _body(question: str) -> dict[str, Any]:
    messages = [{"role": "user", "content": question}]
    return {"model": "default", "messages": messages, "max_tokens": TOKENS, "temperature": 0}


def _reference(directory: Path, questions: tuple[str, ...]) -> dict[str, list[int]]:
    """What transformers writes in float32, taking the likeliest token each time."""
    tokenizer, found = AutoTokenizer.from_pretrained(directory), {}
    model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32).eval()
    for question in questions:
        messages = [{"role": "user", "content": question}]
        ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt", return_dict=True)
        with torch.no_grad():
            whole = model.generate(**ids, max_new_tokens=TOKENS, do_sample=False)
        written = whole[0, ids["input_ids"].shape[1] :].tolist()
        found[question] = written[:-1] if written[-1] == tokenizer.eos_token_id else written
    del model
    gc.collect()
    return found


@pytest.mark.parametrize(
    ("name", "weights"),
    [
        ("HuggingFaceTB/SmolLM2-135M-Instruct", "published"),
        ("HuggingFaceTB/SmolLM2-135M-Instruct", "4bit"),
        ("ibm-granite/granite-3.1-1b-a400m-instruct", "published"),
    ],
)
def test_three_nodes_answer_as_transformers_does(name: str, weights: str, tmp_path_factory) -> None:
    directory = fetched(name)
    wanted = _reference(directory, (QUESTION, STORY)) if weights == "published" else {}

    async def main() -> None:
        async with open_local_mesh(tmp_path_factory.mktemp("p")) as mesh:
            options = ("--dtype", "float32", "--weights", weights, "--capacity", "70%", "--threads", "1")
            for node in NAMES:
                mesh.add(node, *options)
            mesh.nodes[NAMES[0]].start("--model", str(directory))
            address = await mesh.join_token(NAMES[0])
            for node in NAMES[1:]:
                mesh.nodes[node].start("--peer", address)
            await mesh.wait_serving(*NAMES)
            await mesh.wait_settled(*NAMES)
            for node in NAMES:
                ids, text = await answered(mesh, node, _body(QUESTION))
                assert "Paris" in text
                assert ids == wanted.setdefault(QUESTION, ids)
            wanted.setdefault(STORY, (await answered(mesh, "desk", _body(STORY)))[0])
            ids, _ = await answered(mesh, "desk", _body(STORY), dies="shed")
            assert len(ids) == len(wanted[STORY]) > 20
            assert ids == wanted[STORY]

    trio.run(main)
