"""lm-eval scores a multiple-choice task through a node as it does through transformers.

It is installed into an environment of its own, which shares our torch. $LM_EVAL_PYTHON names one that exists already.
"""

import json
import os
import socket
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import torch
import trio

from meshmoe.lab.local_mesh import open_local_mesh
from tests.processes.published_models import fetched

pytestmark = [pytest.mark.mesh, pytest.mark.soak]

CHAT = "<|im_start|>user\nWhat is the capital of France?<|im_end|>\n<|im_start|>assistant\nThe capital of France is"

QUESTIONS = {
    "The largest planet is": ["Jupiter", "the Moon", "Mars, the red planet"],
    "Water freezes at": ["zero degrees Celsius", "100 degrees", "noon"],
    "Question: What is 17 + 25?\nAnswer:": ["42", "32", "41"],
    "In Japanese, Tokyo is written": ["東京", "déjà vu", "Москва"],
    "A spider has": ["eight legs", "six legs", "two wings"],
    CHAT: ["Paris.", "Rome.", "not known."],  # The model ends its turn after these.
}
"""Each context with its choices, of which the first is right."""


def install_lm_eval(directory):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory], check=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": directory}))
    (packages / "shared.pth").write_text(f"{Path(torch.__file__).parents[1]}\n")
    python = directory / "bin/python"
    pins = Path(__file__).parents[3] / "constraints.txt"
    subprocess.run([python, "-m", "pip", "install", "-q", "-c", pins, "lm-eval[api]==0.4.13", "accelerate"], check=True)
    return python


def write_task(directory):
    lines = [json.dumps({"context": context, "choices": choices}) for context, choices in QUESTIONS.items()]
    (directory / "questions.jsonl").write_text("\n".join(lines))
    task = {
        "task": "questions",
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(directory / "questions.jsonl")}},
        "test_split": "test",
        "output_type": "multiple_choice",
        "doc_to_text": "context",
        "doc_to_choice": "choices",
        "doc_to_target": 0,
        "metric_list": [{"metric": "acc", "aggregation": "mean", "higher_is_better": True}],
    }
    (directory / "questions.yaml").write_text(json.dumps(task))


def evaluate(python, directory, model, arguments):
    """Return each choice's log likelihood, whether it is the greedy one, and whether each question is got right."""
    command = [python, "-m", "lm_eval", "--model", model, "--model_args", arguments, "--device", "cpu"]
    command += ["--tasks", directory / "questions.yaml", "--batch_size", "4"]
    command += ["--log_samples", "--output_path", directory / model]
    environment = os.environ | {"HF_HOME": str(directory / "hf"), "HF_HUB_OFFLINE": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    (path,) = (directory / model).rglob("samples_*.jsonl")
    samples = [json.loads(line) for line in path.read_text().splitlines()]
    likelihoods, greedy = zip(*(pair for sample in samples for pair in sample["filtered_resps"]), strict=True)
    return list(map(float, likelihoods)), greedy, [sample["acc"] for sample in samples]


def test_lm_eval_gets_the_likelihoods_of_transformers(tmp_path):
    python = os.environ.get("LM_EVAL_PYTHON") or install_lm_eval(tmp_path / "environment")
    model = fetched("HuggingFaceTB/SmolLM2-135M-Instruct")
    write_task(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"

    async def through_a_node():
        async with open_local_mesh(tmp_path) as mesh:
            mesh.add("node", "--model", str(model), "--dtype", "float32", "--http", address).start()
            await mesh.wait_serving()
            arguments = f"model=default,tokenizer={model},base_url=http://{address}/v1/completions"
            return await trio.to_thread.run_sync(evaluate, python, tmp_path, "local-completions", arguments)

    likelihoods, *outcomes = trio.run(through_a_node)
    expected, *expected_outcomes = evaluate(python, tmp_path, "hf", f"pretrained={model},dtype=float32")
    assert len(expected) == 3 * len(QUESTIONS)
    assert likelihoods == pytest.approx(expected, abs=0.01)
    assert outcomes == expected_outcomes
