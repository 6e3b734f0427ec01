"""Fill-in-the-middle requests on all three APIs."""

import copy
import json

import pytest
from tokenizers import Tokenizer, normalizers
from tokenizers.models import BPE
from transformers import PreTrainedTokenizerFast

from tests.api import scripted
from tests.api.serving import events

QWEN = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|fim_pad|>", "<|repo_name|>", "<|file_sep|>"]


@pytest.fixture
def with_tokens(monkeypatch):
    def add(tokens):
        tokenizer = copy.deepcopy(scripted.tokenizer())
        tokenizer.add_tokens(tokens)
        monkeypatch.setattr(scripted, "tokenizer", lambda: tokenizer)
        return tokenizer

    return add


def post(served, path, **body):
    with served.client() as client:
        return client.post(path, json=body)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/completions", {"prompt": "def f(", "suffix": "):\n"}),
        ("/api/generate", {"prompt": "def f(", "suffix": "):\n", "stream": False, "options": {"num_predict": 4}}),
        ("/infill", {"input_prefix": "def ", "prompt": "f(", "input_suffix": "):\n", "n_predict": 4}),
    ],
)
def test_every_api_builds_the_models_prompt(path, body, served, service, with_tokens):
    refused = post(served, path, **body)
    assert refused.status_code == 400
    assert "edge-12m has no fill-in-the-middle tokens" in refused.text
    tokenizer = with_tokens(QWEN)
    assert "the mesh" in post(served, path, **body).text
    (request,) = service.requests
    assert list(request.prompt_ids) == tokenizer.encode("<|fim_prefix|>def f(<|fim_suffix|>):\n<|fim_middle|>")
    assert set(request.sampling.stop_token_ids) >= set(tokenizer.convert_tokens_to_ids(QWEN))
    assert "insert" in post(served, "/api/show").json()["capabilities"]


@pytest.mark.parametrize(
    ("tokens", "prompt"),
    [
        (
            QWEN,
            "<|repo_name|>project\n<|file_sep|>x.py\nX<|file_sep|>current\n<|fim_prefix|>A<|fim_suffix|>B<|fim_middle|>",
        ),
        (["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"], "X\n\n<｜fim▁begin｜>A<｜fim▁hole｜>B<｜fim▁end｜>"),
        (["[SUFFIX]", "[PREFIX]"], "X\n\n[SUFFIX]B[PREFIX]A"),
    ],
)
def test_formats_and_context_files(tokens, prompt, served, service, with_tokens):
    tokenizer = with_tokens(tokens)
    extra = [{"filename": "x.py", "text": "X"}]
    post(served, "/infill", input_prefix="A", input_suffix="B", input_extra=extra, n_predict=1).raise_for_status()
    assert list(service.requests[0].prompt_ids) == tokenizer.encode(prompt)


def test_code_that_mentions_a_marker_stays_text(served, service, with_tokens):
    tokenizer = with_tokens(QWEN)
    post(served, "/v1/completions", prompt='a = "<|fim_middle|>"', suffix="{prefix}").raise_for_status()
    ids = service.requests[0].prompt_ids
    assert ids.count(tokenizer.convert_tokens_to_ids("<|fim_middle|>")) == 1
    assert tokenizer.decode(ids).endswith('a = "<|fim_middle|>"<|fim_suffix|>{prefix}<|fim_middle|>')


def test_the_requests_of_editor_plugins(served, service, with_tokens):
    with_tokens(QWEN)
    service.text, service.once = "one\n    two\n\n  three\n", True
    asked = {"input_prefix": "", "input_suffix": "", "samplers": ["top_k", "infill"], "t_max_predict_ms": 500}
    whole = post(served, "/infill", **asked, n_indent=4, cache_prompt=True).json()
    assert (whole["content"], whole["stop"]) == ("one\n    two\n\n", True)
    assert whole["timings"]["predicted_n"] == whole["tokens_predicted"] > 0
    assert post(served, "/infill", **asked, n_predict=0).json()["content"] == ""
    chunks = list(map(json.loads, events(post(served, "/infill", **asked, stream=True))))
    assert "".join(chunk["content"] for chunk in chunks) == service.text
    assert [chunk["stop"] for chunk in chunks] == [False] * (len(chunks) - 1) + [True]
    assert post(served, "/infill", input_prefix="a").json()["error"]["param"] == "input_suffix"


def test_mellum_takes_the_suffix_first(served, service, with_tokens):
    tokenizer = with_tokens(["<fim_prefix>", "<fim_suffix>", "<fim_middle>", "<filename>"])
    service.model_name = "JetBrains/Mellum-4b-base"
    post(
        served, "/infill", input_prefix="A", input_suffix="B", input_extra=[{"filename": "x", "text": "X"}], n_predict=1
    )
    wanted = "<filename>x\nX<filename>current\n<fim_suffix>B<fim_prefix>A<fim_middle>"
    assert list(service.requests[0].prompt_ids) == tokenizer.encode(wanted)


def test_sentencepiece_puts_a_space_before_the_prefix_only(served, service, monkeypatch):
    tokens = ["<unk>", "▁", "a", "b", "\n", "▁a", "▁b", "▁<PRE>", "▁<SUF>", "▁<MID>"]
    backend = Tokenizer(
        BPE({token: at for at, token in enumerate(tokens)}, [("▁", "a"), ("▁", "b")], unk_token="<unk>")
    )
    backend.normalizer = normalizers.Prepend("▁")
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, unk_token="<unk>")
    monkeypatch.setattr(scripted, "tokenizer", lambda: tokenizer)
    post(served, "/v1/completions", prompt="a", suffix="b", max_tokens=1).raise_for_status()
    assert tokenizer.convert_ids_to_tokens(service.requests[0].prompt_ids) == ["▁<PRE>", "▁a", "▁<SUF>", "b", "▁<MID>"]


def test_what_does_not_fit_is_dropped_far_from_the_cursor(served, service, with_tokens):
    tokenizer = with_tokens(QWEN)
    files = [{"filename": f"file{at}", "text": "x = 1\n" * 12} for at in range(40)]

    def prompt(prefix, suffix):
        asked = {"input_prefix": prefix, "input_suffix": suffix, "input_extra": files, "n_predict": 1}
        answer = post(served, "/infill", **asked).json()
        assert answer["truncated"] and answer["meshmoe"]["dropped"]["tokens"] > 0
        assert len(service.requests[-1].prompt_ids) <= service.context_tokens * 3 // 4
        return tokenizer.decode(service.requests[-1].prompt_ids)

    context = prompt("a", "b").partition("<|fim_prefix|>")[0]
    assert "file39\n" in context and "file0\n" not in context
    assert prompt("a = 2\n" * 15, "b").startswith(context), "typing must not invalidate the cached files"
    long = prompt("far\n" * 50_000 + "A", "B" + "\nfar" * 50_000)
    assert "far\nA<|fim_suffix|>B\nfar" in long and "file39" not in long
    for times in (1000, 50_000):
        kept = post(served, "/infill", input_prefix="far\n" * times, input_suffix="b", truncate=False)
        assert kept.json()["error"]["code"] == "context_length_exceeded"
        refused = post(served, "/v1/completions", prompt="far\n" * times, suffix="b")
        assert refused.json()["error"]["code"] == "context_length_exceeded"
