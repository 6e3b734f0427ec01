"""Being shared is a placement: it changes no answer, and the other models get all that the shared one does."""

import json
import shutil
import tempfile
from pathlib import Path

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.engine import loaded_model
from meshmoe.model.files.ollama import ollama_models
from meshmoe.native.gpu import RESERVE_BYTES_MIN
from meshmoe.state.paths import KV_FILES
from tests.emulated_gpu.device import EmulatedGpu
from tests.node.local.ollama_store import add_to_ollama, weights_without_template
from tests.node.local.serving_support import expected_tokens, loaded, until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow
needs_compiler = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")

TEMPLATES = ("{{ .System }} Q: {{ .Prompt }} A:", "{{ range .Messages }}{{ .Role }}: {{ .Content }} {{ end }}")
WORDS = st.text("abc XYZ.é", min_size=1, max_size=20)
PARAMETERS = {
    "temperature": st.floats(0, 2),
    "top_k": st.integers(1, 50),
    "repeat_penalty": st.floats(1, 3),
    "num_predict": st.integers(1, 9),
    "stop": st.lists(st.sampled_from("aeiost"), max_size=2),
}
MESSAGE = st.fixed_dictionaries({"role": st.sampled_from(["user", "assistant"]), "content": WORDS})
MODELFILES = st.fixed_dictionaries(
    {"template": st.sampled_from(TEMPLATES)},
    optional={
        "system": WORDS,
        "params": st.fixed_dictionaries({}, optional=PARAMETERS).map(json.dumps),
        "messages": st.lists(MESSAGE, max_size=2).map(json.dumps),
    },
)
OPTIONS = st.fixed_dictionaries({}, optional={"kv_cache_type": st.just("q8_0"), "dtype": st.just("bfloat16")})
WHOLE_MODELFILE = {
    "template": TEMPLATES[1],
    "system": "Answer in French.",
    "params": json.dumps({"temperature": 0.7, "repeat_penalty": 2, "num_predict": 7}),
    "messages": json.dumps([{"role": "user", "content": "2+2?"}, {"role": "assistant", "content": "4"}]),
}


async def chat(client, name):
    """Return a response's prompt length, tokens and log probabilities, which depend on every token of the prompt."""
    body = {"model": name, "messages": [{"role": "user", "content": "Hi"}], "stream": False, "logprobs": True}
    answer = await client.post("/api/chat", json=body | {"options": {"seed": 3}})
    assert answer.status_code == 200, answer.text
    return [answer.json().get(field) for field in ("prompt_eval_count", "message", "logprobs", "done_reason")]


async def compare_placements(directory, modelfile, options):
    store = directory / "ollama"
    weights = weights_without_template(directory)
    parameters = {"num_predict": 9} | json.loads(modelfile.get("params", "{}"))
    modelfile = modelfile | {"params": json.dumps(parameters)}
    add_to_ollama(store, "base", model=weights, template=b"{{ .Prompt }}!", params=b'{"num_predict": 4}')
    add_to_ollama(store, "tutor", model=weights, **{kind: text.encode() for kind, text in modelfile.items()})
    blob = ollama_models([store])["tutor:latest"]
    async with open_test_mesh(directory) as mesh:
        alone = await mesh.add("alone", None, 1.0, no_model=True, ollama_dirs=(store,), **options)
        client = await client_of(alone, mesh)
        expected = [await chat(client, name) for name in ("tutor", "base")]
        assert expected[0] != expected[1]
        if "device" in options:
            assert alone.models.table.local_usage.vram_bytes
        await mesh.remove(alone)

        first = await mesh.add("first", blob, 1.0, model_asked="tutor", ollama_dirs=(store,), **options)
        second = await mesh.add("second", None, 1.0, **options)
        clients = [await client_of(node, mesh) for node in (first, second)]
        await until(second.models.status)
        for client in clients:
            assert [await chat(client, name) for name in ("tutor", "base")] == expected
        assert not loaded(first), "both names use the shared weights"


@settings(max_examples=2, deadline=None, derandomize=True)
@example(WHOLE_MODELFILE, {})
@given(MODELFILES, OPTIONS)
def test_a_model_answers_alike_whether_it_is_shared_or_not(modelfile, options):
    with tempfile.TemporaryDirectory() as directory:
        trio.run(compare_placements, Path(directory), modelfile, options)


@needs_compiler
@settings(max_examples=1, deadline=None, derandomize=True)
@example(WHOLE_MODELFILE)
@given(MODELFILES)
def test_it_does_on_a_gpu_too(modelfile):
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setattr(loaded_model, "_open_gpus", lambda _: [EmulatedGpu(2 << 30)])
        trio.run(compare_placements, Path(directory), modelfile, {"device": "auto"})


@needs_compiler
@in_trio
async def test_an_idle_model_gives_its_gpu_to_the_next_and_the_last_frees_it(tiny, tmp_path, monkeypatch):
    gpu = EmulatedGpu(2 << 30)
    monkeypatch.setattr(loaded_model, "_open_gpus", lambda _: [gpu])
    paths = {name: install(tiny(seed=seed), tmp_path / "models", name) for seed, name in enumerate(("O/A", "O/B"))}
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models", device="auto")
        client = await client_of(node, mesh)
        for name, path in paths.items():
            tokens = tokens_of(await complete(client, name))
            ((entry, model),) = node.models.table.loaded.items()
            assert (entry.name, node.models.table.local_usage.vram_bytes > 0) == (name, True)
            assert tokens == await expected_tokens(path, model)
            if name == "O/A":
                gpu.take(gpu.free_bytes() - RESERVE_BYTES_MIN)
        await node.models.table.unload("O/B")
        assert gpu.count("bytes") == 0


@in_trio
async def test_a_model_that_was_unloaded_resumes_from_its_saved_kv_cache(tmp_path, monkeypatch, tiny):
    monkeypatch.setattr("meshmoe.engine.kvcache.disk.LONG_BLOCKS", 1)
    install(tiny(), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models", kv_disk_bytes=1 << 26)
        client = await client_of(node, mesh)
        first = await complete(client, "small", prompt=[5] * 40)
        await until(lambda: list(tmp_path.glob(f"**/{KV_FILES}/*/*.block")))
        await node.models.table.unload("Org/Small")
        again = await complete(client, "small", prompt=[5] * 40)
        assert tokens_of(again) == tokens_of(first)
        assert again.json()["usage"]["prompt_tokens_details"]["cached_tokens"] > 0
