"""meshmoe reads a replica as llama.cpp reads the same file. Each difference is listed here with its reason."""

import json
import re
import unicodedata
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import pytest
import torch
from tokenizers import Tokenizer

from meshmoe.api.prompt.request_body import decode_body
from meshmoe.chat.chat_body import ChatBody
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.control_tokens import encode_escaped
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.sampling.detokenizer import decode_with
from meshmoe.lab.models.random_gguf import byte_vocabulary, write_random_gguf
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.support import likeliest_tokens
from tests.replicas.conversations import CONVERSATIONS, MARKS, TEXT
from tests.replicas.llama_cpp import open_server, read_vocabularies
from tests.replicas.models import REPLICAS
from tests.replicas.tools import downloaded

pytestmark = pytest.mark.replicas


class Difference(NamedTuple):
    """A part of a conversation's prompt, in the models whose names match a pattern."""

    models: str
    conversation: str
    theirs: str
    ours: str


_SECOND_RESULT = ' to=assistant<|channel|>commentary<|message|>"done"'
_SECOND_CALL = (
    "assistant to=functions.edit<|channel|>commentary json<|message|>"
    '{"edits": [{"old": "x = \\"\u00e9\\"\\n"}], "mode": "all", "dry": false}<|call|><|start|>'
)
_REOPENED = "Let me look.<turn|>\n<|turn>model\n"
DIFFERENCES = (
    # llama.cpp adds a newline between text parts. The templates that take parts add none, and neither do we.
    Difference("Qwen|gemma|gpt-oss", "text parts", "Sum up.\nA text.", "Sum up.A text."),
    # These templates cannot turn reasoning off, and llama.cpp ignores the request.
    Difference("gpt-oss", "no reasoning", "Reasoning: medium", "Reasoning: low"),
    Difference("MiniMax", "no reasoning", "<think>\n", "<think>\n\n</think>\n\n"),
    # Both reopen the turn that the template has closed. We also keep reasoning off in it.
    Difference("gemma", "text before a call", _REOPENED, f"{_REOPENED}<|channel>thought\n<channel|>"),
    # The template drops all calls of a message but the first, and attributes every result to that one.
    Difference(
        "gpt-oss", "parallel calls", f"functions.read{_SECOND_RESULT}", f"{_SECOND_CALL}functions.edit{_SECOND_RESULT}"
    ),
)

HARMONY = {"<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"}
"""llama.cpp gives these control tokens text for its parser's sake. Our parser asks for them by id."""

PROMPT_LENGTHS = (2, 11, 24)
"""Short, because conda-forge's llama.cpp is slow. tests/model/gguf compares small files beyond a sliding window."""


@pytest.fixture(scope="module")
def model(model_file):
    return load_model(Checkpoint.open(model_file))


@pytest.fixture(scope="module")
def server(model_file):
    with open_server(model_file) as post:
        yield post


@pytest.fixture(scope="module")
def vocabulary(model_file):
    return read_vocabularies([model_file], TEXT)[0]


def test_the_same_tokens_end_a_response(model, vocabulary):
    assert sorted(model.eos_ids) == vocabulary["ends"]


def test_every_token_has_the_same_text(model, vocabulary):
    decode = decode_with(model.tokenizer)
    texts = [(text, decode([token])) for token, text in enumerate(vocabulary["texts"])]
    assert [(theirs, ours) for theirs, ours in texts if ours != ("" if theirs in HARMONY else theirs)] == []


def test_a_plain_prompt_has_the_same_tokens(replica, model, server, vocabulary):
    assert model.tokenizer.encode(TEXT) == vocabulary["ids"]
    if re.search("gpt-oss|MiniMax", replica.name):
        # llama.cpp's approximation of this pre-tokenizer cuts words at combining marks.
        expected = Tokenizer.from_file(str(downloaded("gpt-oss/tokenizer.json"))).encode(MARKS).ids
    elif "Qwen3.6" in replica.name:
        # transformers gives this family Qwen's own tokenizer class, which normalizes text. llama.cpp does not.
        expected = server("/tokenize", content=unicodedata.normalize("NFC", MARKS))["tokens"]
    else:
        expected = server("/tokenize", content=MARKS)["tokens"]
    assert model.tokenizer.encode(MARKS, add_special_tokens=False) == expected


@pytest.mark.parametrize("name", CONVERSATIONS)
def test_a_conversation_has_the_same_tokens(replica, model, server, name):
    request = CONVERSATIONS[name]
    # llama.cpp turns reasoning on by default. We keep the template's default, which is off in Gemma's.
    default = {"chat_template_kwargs": {"enable_thinking": False}} if "gemma" in replica.name else {}
    theirs = server("/apply-template", **default | request)["prompt"]
    for difference in DIFFERENCES:
        if difference.conversation == name and re.search(difference.models, replica.name):
            assert difference.theirs in theirs
            theirs = theirs.replace(difference.theirs, difference.ours)
    if date := re.search(r"Current date: (\S+)", theirs):
        request = request | {"meshmoe": {"date": date[1]}}
    expected = server("/tokenize", content=theirs, add_special=True)["tokens"]

    prompt = render_chat(model.tokenizer, decode_body(json.dumps(request).encode(), ChatBody))
    assert prompt.text == model.tokenizer.decode(expected)
    assert encode_escaped(model.tokenizer, prompt.text, special_tokens=False) == expected


def mean_difference(model, server, ids, lengths=PROMPT_LENGTHS):
    """Compare the log probabilities of our 20 likeliest tokens after some prefixes of a prompt."""
    prompts = [ids[:length] for length in lengths]
    # The server reports nothing for a token that is only part of a character.
    options = {"n_predict": 1, "n_probs": 1000, "logit_bias": [["a", 100]]}
    answers = [server("/completion", prompt=prompt, **options)["completion_probabilities"][0] for prompt in prompts]
    theirs = [{token["id"]: token["logprob"] for token in answer["top_logprobs"]} for answer in answers]

    differences = []
    for expected, found in zip(theirs, likeliest_tokens(model, prompts), strict=True):
        assert {token.token_id for token in found} <= expected.keys()
        differences += [abs(token.logprob - expected[token.token_id]) for token in found]
    return fmean(differences)


def test_log_probabilities_differ_only_by_rounding(replica, model, server, vocabulary):
    lengths = (2, 6) if "27B" in replica.name else PROMPT_LENGTHS  # its four layers have 1.5 billion weights
    # Both programs round activations to 8 bits, but in different blocks. Qwen's recurrent layers amplify that.
    assert mean_difference(model, server, vocabulary["ids"], lengths) < (0.3 if "Qwen" in replica.name else 0.12)


def test_qwens_log_probabilities_agree_without_rounding(tmp_path):
    replica = REPLICAS["qwen3.5-2b"]
    metadata, tensors = replica.model(replica.small)
    tensors["token_embd.weight"] = replace(tensors["token_embd.weight"], shape=(1024, 2048))
    floats = {name: replace(tensor, kind="F32") for name, tensor in tensors.items()}
    path = tmp_path / "float32.gguf"
    write_random_gguf(path, metadata | byte_vocabulary(1024), floats)
    model = load_model(Checkpoint.open(path), torch.float32)
    with open_server(path) as server:
        difference = mean_difference(model, server, model.tokenizer.encode(TEXT))
    path.unlink()
    assert difference < 0.005
