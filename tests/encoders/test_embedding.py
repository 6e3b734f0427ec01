"""Embedding and reranking models compute what transformers does, from safetensors and GGUF files."""

import json
import shutil
import threading
from contextlib import closing, nullcontext
from functools import partial

import gguf
import pytest
import torch
import trio
import trio.testing
from hypothesis import example, given
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.encoders.embedding import Embedder, embedder, kind_of, memory_needed
from meshmoe.encoders.embedding.batching import Batcher
from meshmoe.encoders.embedding.inputs import Limit, Tokens
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from tests.encoders.embedding_files.embedding_models import (
    NO,
    PAIR,
    TEXTS,
    TOKENS_MAX,
    YES,
    as_pickle,
    hidden_states,
    logits,
    make_language_reranker,
    make_model,
    write_gguf,
    write_json,
)
from tests.encoders.embedding_support import LONG, POOLED, TRUNCATE, embed, expected, rerank, unit

REFUSE = Limit(10_000, "shorten it")


@pytest.fixture(scope="module")
def bert(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("models") / "bert")


@pytest.mark.parametrize(
    ("family", "pooling", "dtype"),
    [
        ("bert", "mean", torch.float32),
        ("qwen3", "lasttoken", torch.bfloat16),
        *(
            pytest.param(family, "mean", torch.float32, marks=pytest.mark.slow)
            for family in ("xlm-roberta", "nomic_bert", "qwen3", "gemma3_text")
        ),
        pytest.param("xlm-roberta", "cls", torch.float16, marks=pytest.mark.slow),
        pytest.param("mpnet", "mean", torch.float16, marks=pytest.mark.slow),
        pytest.param("nomic_bert", "mean", torch.bfloat16, marks=pytest.mark.slow),
        pytest.param("modernbert", "cls", torch.bfloat16, marks=pytest.mark.slow),
        pytest.param("gemma3_text", "mean", torch.bfloat16, marks=pytest.mark.slow),
    ],
)
def test_vectors_equal_those_of_transformers(family, pooling, dtype, tmp_path):
    path = make_model(tmp_path / "model", family, pooling=pooling, dtype=dtype)
    texts = [*TEXTS, "a [PAD] a", LONG]
    is_native = family not in ("mpnet", "modernbert")
    with closing(Embedder.load(path, 1)) as model:
        found = trio.run(model.embed, texts, TRUNCATE).vectors
        assert model.vram_bytes == 0
        assert model.backend == ("native on the CPU" if is_native else "transformers on the CPU")
        if is_native:
            assert torch.equal(found, torch.cat([trio.run(model.embed, [text], TRUNCATE).vectors for text in texts]))
    has_integer_attention = is_native and dtype != torch.float32
    tolerance = 1e-3 if has_integer_attention else 2e-5
    torch.testing.assert_close(found, unit(expected(path, pooling, texts)), atol=tolerance, rtol=0)


def test_pooling_and_normalization_come_from_the_files(tmp_path):
    path = make_model(tmp_path / "model", pooling=list(POOLED), normalize=False)
    states = hidden_states(path, TEXTS)
    wanted = torch.stack([torch.cat([pool(one) for pool in POOLED.values()]) for one in states])
    torch.testing.assert_close(embed(path, TEXTS).vectors, wanted, atol=1e-4, rtol=0)
    legacy = {"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}
    (path / "1_Pooling" / "config.json").write_text(json.dumps(legacy, indent=1), "utf-16", newline="\r\n")
    write_json(path / "sentence_bert_config.json", {"max_seq_length": 8})
    write_json(path / "config_sentence_transformers.json", {"prompts": {"q": "node "}, "default_prompt_name": "q"})
    found = embed(path, ["the mesh the mesh the mesh"], dimensions=5, normalize=True)
    torch.testing.assert_close(found.vectors, unit(expected(path, "cls", ["node the mesh the mesh the"])[:, :5]))
    assert found.tokens == 8


def test_a_projection_follows_the_pooling(tmp_path):
    path = make_model(tmp_path / "model", dense=True)
    weights = load_file(path / "2_Dense" / "model.safetensors")
    wanted = (expected(path, "mean") @ weights["linear.weight"].T + weights["linear.bias"]).tanh()
    torch.testing.assert_close(embed(path, TEXTS).vectors, unit(wanted))


@pytest.mark.parametrize(
    ("family", "pooling", "kind", "tolerance"),
    [
        ("bert", "mean", "F16", 1e-3),
        ("qwen3", "lasttoken", "Q8_0", 3e-2),
        pytest.param("bert", "cls", "Q8_0", 3e-2, marks=pytest.mark.slow),
        pytest.param("nomic_bert", "mean", "F16", 1e-3, marks=pytest.mark.slow),
        pytest.param("nomic_bert", "mean", "F32", 1e-5, marks=pytest.mark.slow),
    ],
)
def test_gguf_files_give_the_vectors_of_their_source(family, pooling, kind, tolerance, tmp_path):
    source = make_model(tmp_path / "model", family, pooling=pooling)
    number = gguf.PoolingType[pooling.removesuffix("token").upper()]
    path = write_gguf(source, tmp_path / "model.gguf", number, gguf.GGMLQuantizationType[kind])
    assert kind_of(path) == "embed"
    found = embed(path, TEXTS).vectors
    torch.testing.assert_close(unit(found), unit(expected(source, pooling)), atol=tolerance, rtol=0)
    assert torch.allclose(found, unit(found)) == (family != "nomic_bert"), "as in Ollama's /api/embeddings"


@pytest.mark.parametrize(
    "dense", [("dense_2", "dense_3"), pytest.param(("dense.0", "dense.1"), marks=pytest.mark.slow)]
)
def test_embeddinggemma_in_gguf_attends_both_ways_and_is_projected(dense, tmp_path):
    source = make_model(tmp_path / "model", "gemma3_text")
    up, down = torch.randn(64, 32).half(), torch.randn(32, 64).half()

    def add(writer):
        for name, matrix in zip(dense, (up, down), strict=True):
            writer.add_tensor(f"{name}.weight", matrix.numpy())

    path = write_gguf(source, tmp_path / "m.gguf", gguf.PoolingType.MEAN, gguf.GGMLQuantizationType.F32, more=add)
    wanted = unit(expected(source, "mean") @ up.float().T @ down.float().T)
    torch.testing.assert_close(embed(path, TEXTS).vectors, wanted, atol=1e-4, rtol=0)


@pytest.mark.parametrize("tied", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_language_model_scores_yes_against_no(tied, tmp_path):
    path = make_language_reranker(tmp_path / "model", tied=tied)
    tokenizer, model = AutoTokenizer.from_pretrained(path), AutoModelForCausalLM.from_pretrained(path)
    ids = partial(tokenizer.encode, add_special_tokens=False)

    def score(instruction, document):
        whole, ending = ids(PAIR.format(instruction, "mesh", document)), ids(PAIR.rpartition("{}")[2])
        whole = whole if len(whole) <= TOKENS_MAX else whole[: TOKENS_MAX - len(ending)] + ending
        last = model(torch.tensor([whole])).logits[0, -1]
        return (last[YES] - last[NO]).item()

    def add(writer):
        writer.add_classifier_output_labels(["yes", "no"])
        writer.add_chat_template([{"name": "rerank", "template": PAIR.format("Find", "{query}", "{document}")}])
        writer.add_tensor("cls.output.weight", model.lm_head.weight.data[[YES, NO]].numpy())

    file = write_gguf(path, tmp_path / "m.gguf", gguf.PoolingType.RANK, gguf.GGMLQuantizationType.F32, more=add)
    documents = ["a", "{query}", LONG]
    for each in (path, file):
        for instruction in (None, "Sort"):
            wanted = [score(instruction or "Find", one) for one in documents]
            assert rerank(each, "mesh", documents, instruction=instruction) == pytest.approx(wanted, abs=1e-4)


def test_pickled_weights_are_read_and_pickled_code_is_not_run(bert, tmp_path):
    path = shutil.copytree(bert, tmp_path / "model")
    as_pickle(path)
    assert torch.equal(embed(path, TEXTS).vectors, embed(bert, TEXTS).vectors)

    class Code:
        def __reduce__(self):
            return open, (str(tmp_path / "ran"), "w")

    whole = (path / "pytorch_model.bin").read_bytes()
    for spoil in (partial(torch.save, {"a": Code()}), lambda file: file.write_bytes(whole[:9000])):
        spoil(path / "pytorch_model.bin")
        with pytest.raises(CheckpointError, match="is damaged, older than torch"):
            memory_needed(path)
    assert not (tmp_path / "ran").exists()


def test_a_chat_template_and_a_shorter_vector_come_from_the_files(bert, tmp_path):
    path = shutil.copytree(bert, tmp_path / "model")
    (path / "chat_template.jinja").write_text("[CLS] node {{ messages[0].content }} . [SEP]")
    write_json(path / "sentence_roberta_config.json", {"max_seq_length": 6, "modality_config": {"message": {}}})
    write_json(path / "config_sentence_transformers.json", {"truncate_dim": 5})
    wanted = expected(bert, "mean", ["node a .", "node the mesh ."])[:, :5]
    torch.testing.assert_close(embed(path, ["a", LONG], raw=True).vectors, wanted)


@pytest.mark.parametrize(
    "family", ["bert", *(pytest.param(one, marks=pytest.mark.slow) for one in ("xlm-roberta", "nomic_bert"))]
)
def test_scores_equal_those_of_transformers(family, tmp_path):
    path = make_model(tmp_path / "model", family, pooling="rerank")
    for query in ("the mesh", LONG[:100], LONG):
        assert rerank(path, query, [*TEXTS, LONG]) == pytest.approx(logits(path, query, [*TEXTS, LONG]), abs=1e-4)


def test_a_gguf_reranker_needs_its_whole_head(tmp_path):
    source = make_model(tmp_path / "model", pooling="rerank")
    whole = write_gguf(source, tmp_path / "whole.gguf", None)
    assert rerank(whole, "node", TEXTS) == pytest.approx(logits(source, "node", TEXTS), abs=5e-3)
    with pytest.raises(CheckpointError, match="whole classification head"):
        memory_needed(write_gguf(source, tmp_path / "part.gguf", None, without=["cls"]))


def test_token_ids_must_be_the_models_own(bert):
    torch.testing.assert_close(embed(bert, [[2, 5, 6, 3]]).vectors, embed(bert, ["the mesh"]).vectors)
    for ids, words in (([5, 6], r"begin with \[2\] and end with \[3\]"), ([2, 99_999, 3], "below 63"), ([], "begin")):
        with pytest.raises(RequestError, match=rf"input\[1\]: .*{words}.*check_embedding_ctx_length"):
            embed(bert, [[2, 3], ids])


def test_long_input_is_refused_with_its_length(bert):
    with pytest.raises(RequestError, match=rf"is {TOKENS_MAX} tokens, and input\[1\] has 122 tokens: shorten it"):
        embed(bert, ["a", LONG], REFUSE)
    with pytest.raises(RequestError, match=r"the input has more than \d+ tokens"):
        embed(bert, ["a " * 1_000_000], REFUSE)
    with pytest.raises(RequestError, match="have only 32"):
        embed(bert, ["a"], dimensions=33)


@pytest.mark.slow
def test_text_after_long_padding_is_embedded(bert, monkeypatch):
    for short, long in ((" ", " " * 50_000), ("x" * 200 + " ", "x" * 50_000 + " ")):
        found = embed(bert, [long + "the mesh"], REFUSE).vectors
        assert torch.equal(found, embed(bert, [short + "the mesh"]).vectors)
    assert torch.equal(embed(bert, [" " * 50_000 + LONG * 100]).vectors, embed(bert, [LONG]).vectors)
    monkeypatch.setattr("meshmoe.encoders.embedding.inputs.TOKENIZED_CHARS_MAX", 10_000)
    with pytest.raises(RequestError, match="first 10000 characters of an input have only 0 tokens"):
        embed(bert, [" " * 50_000 + "the mesh"])


def test_a_query_does_not_wait_for_a_large_batch_and_cancelling_stops_the_batch(bert, monkeypatch):
    monkeypatch.setattr(embedder, "BATCH_TOKENS", 1)
    passes, forward, begun = [], Embedder._forward, threading.Event()

    def counted(self, batch):
        passes.append(len(batch[0].ids))
        begun.set()
        return forward(self, batch)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(model.embed, ["the mesh"] * 2000, TRUNCATE)
            await trio.to_thread.run_sync(begun.wait)
            await model.embed(["a"], TRUNCATE)
            nursery.cancel_scope.cancel()
        return await model.embed(["a"], TRUNCATE)

    with closing(Embedder.load(bert, 1)) as model:
        monkeypatch.setattr(Embedder, "_forward", counted)
        assert trio.run(main).tokens == 3
    assert passes.count(3) == 2
    assert len(passes) < 1000


def test_waiting_requests_share_a_pass_and_survive_its_cancellation():
    passes = []

    async def forward(batch):
        passes.append([one.ids[0] for one in batch])
        await trio.sleep(1)
        return torch.tensor([one.ids[:1] for one in batch])

    async def main():
        batcher = Batcher(forward, lambda _inputs, tokens, _longest: tokens <= 6)
        answers = {}

        async def request(number, length, timeout_s):
            await trio.sleep(number / 100)
            with trio.move_on_after(timeout_s):
                answers[number] = (await batcher.compute([Tokens([number] * length, 0)], ("one line",))).item()

        async with trio.open_nursery() as nursery:
            for arguments in ((0, 6, 9), (1, 2, 1.5), (2, 2, 9), (3, 5, 9), (4, 2, 9)):
                nursery.start_soon(request, *arguments)
        return answers

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == {0: 0, 2: 2, 3: 3, 4: 4}
    assert passes == [[0], [1, 2, 4], [4, 2], [3]]


@given(st.lists(st.booleans(), min_size=1, max_size=6))
@example([False, False, True])
def test_an_input_that_gives_nan_fails_only_its_own_request(are_bad):
    async def forward(batch):
        await trio.sleep(1)
        if any(are_bad[one.ids[0]] for one in batch):
            raise CheckpointError("NaN")
        return torch.tensor([one.ids for one in batch])

    async def request(batcher, number):
        await trio.sleep(number / 100)
        with pytest.raises(CheckpointError) if are_bad[number] else nullcontext():
            assert (await batcher.compute([Tokens([number], 0)], (number,))).item() == number

    async def main():
        batcher = Batcher(forward, lambda *_: True)
        async with trio.open_nursery() as nursery:
            for number in range(len(are_bad)):
                nursery.start_soon(request, batcher, number)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def with_setting(name, path, **settings):
    write_json(path / name, json.loads((path / name).read_text() if (path / name).exists() else "{}") | settings)


def drop_tensor(path):
    tensors = load_file(path / "model.safetensors")
    del tensors["encoder.layer.1.output.dense.weight"]
    save_file(tensors, path / "model.safetensors")


def spoil_tensor(path):
    tensors = load_file(path / "model.safetensors")
    tensors["encoder.layer.1.output.dense.weight"][0, 0] = torch.nan
    save_file(tensors, path / "model.safetensors")


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (lambda path: (path / "modules.json").unlink(), "has no modules.json"),
        (lambda path: (path / "modules.json").write_text("[{"), "modules.json cannot be used"),
        (lambda path: write_json(path / "modules.json", [{"type": "own.Pooling"}]), "own.Pooling, which are not"),
        (lambda path: write_json(path / "modules.json", [{"type": "x", "path": "../y"}]), "modules.json cannot be"),
        (lambda path: (path / "1_Pooling" / "config.json").unlink(), "config.json is missing"),
        (lambda path: write_json(path / "1_Pooling" / "config.json", {"pooling_mode": "new"}), "cannot be used"),
        (partial(with_setting, "sentence_bert_config.json", config_args={"is_causal": True}), "value of config_args"),
        (partial(with_setting, "sentence_bert_config.json", query_length=8), "value of query_length"),
        (partial(with_setting, "config.json", position_embedding_type="alibi"), "'alibi' is not supported"),
        (drop_tensor, "output.dense.weight are missing"),
        (spoil_tensor, "NaN"),
    ],
)
def test_a_damaged_model_is_refused(damage, words, tmp_path):
    path = make_model(tmp_path / "model")
    damage(path)
    with pytest.raises(CheckpointError, match=words):
        Embedder.load(path, 1)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("meshmoe-embed")]


def test_embedding_models_and_generators_are_not_confused(bert):
    assert (kind_of(bert), kind_of(bundled_model_dir())) == ("embed", "generate")
    with pytest.raises(CheckpointError, match=r"is an embedding model.*/v1/embeddings"):
        Checkpoint.open(bert)
    with pytest.raises(CheckpointError, match="is a text generation model"):
        Embedder.load(bundled_model_dir(), 1)
