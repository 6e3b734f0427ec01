"""A model that Ollama has converted gets the prompts and the log probabilities that it gets in Ollama."""

import copy
import io
import json
import re
import shutil
from functools import cache
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import gguf
import pytest
import torch
import trio
from safetensors.torch import load_file

from meshmoe.api.prompt.chat_encoder import encode_chat
from meshmoe.api.prompt.encoder import PromptEncoder
from meshmoe.api.prompt.request_body import decode_body
from meshmoe.chat.chat_body import ChatBody, ChatMessage
from meshmoe.chat.chat_template import ChatImages, render_chat
from meshmoe.chat.control_tokens import encode_escaped
from meshmoe.chat.formats.modelfile import add_modelfile, apply_template
from meshmoe.encoders.vision.encoder import VisionEncoder
from meshmoe.encoders.vision.mmproj import encoder_directory, find_mmproj
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.ollama import ollama_models, read_modelfile
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.model.store.encoder_unit import ENCODER_KEY
from meshmoe.model.tokenizer import load_tokenizer
from tests.encoders.embedding_files.embedding_models import make_model, write_gguf
from tests.encoders.embedding_support import embed, unit
from tests.engine.support import likeliest_tokens
from tests.model.ollama.models import SERVED, vision_model
from tests.model.ollama.server import open_ollama
from tests.model.ollama.templates import TEMPLATES
from tests.replicas.conversations import CONVERSATIONS, TEXT
from tests.replicas.tools import TOOLS
from tests.vision_models import noise

pytestmark = pytest.mark.slow

OPTIONS = {"num_predict": 1, "num_ctx": 512, "num_thread": 1, "temperature": 0}
TOLERANCE = 0.03
"""Ollama computes with 16-bit activations. A window that is one token too long gives 0.17 or more."""

QUESTION = re.sub("[ \u00a0]+", " ", TEXT)
"""Ollama's tokenizer departs from the published ones in runs of spaces, and after a no-break space."""

TURNS = [("system", "Be brief."), ("user", "Hi"), ("assistant", "Hello!"), ("user", QUESTION)]
CHAT = {"messages": [{"role": role, "content": content} for role, content in TURNS]}


_GEMMA_4 = ("text before a call", "interrupted")
DIFFERENT = {"gemma4:e2b": _GEMMA_4, "gemma4:26b": _GEMMA_4, "qwen3-vl": ("reasoning", "two steps")}
"""The conversations in which meshmoe follows the published template, and Ollama 0.24 does not.

Ollama moves Gemma's text before a call behind the result, and leaves its turn open if the user interrupts. It does not
close Qwen3-VL's reasoning before a call.
"""


class Converted(NamedTuple):
    """A model of Ollama's: its name there, as meshmoe loads it, and as transformers had it before the conversion."""

    name: str
    model: LoadedModel
    original: Any
    checkpoint: Checkpoint


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    program = TOOLS / "ollama/bin/ollama"
    if not program.exists():
        pytest.skip("needs Ollama, which .ci/replica-tools downloads")
    with open_ollama(program, tmp_path_factory.mktemp("ollama")) as server:
        yield server


@pytest.fixture(scope="module")
def convert(ollama, tmp_path_factory):
    """A function that has Ollama convert a model, and loads the result as a node loads a local model."""

    @cache
    def converted(name):
        directory = tmp_path_factory.mktemp("checkpoint")
        source = SERVED[name]
        original = source.write(directory)
        ollama.create(name, directory, **source.modelfile)
        name = name if ":" in name else f"{name}:latest"
        file = ollama_models([ollama.directory])[name]
        checkpoint = Checkpoint.open(Path(shutil.copyfile(file, directory / "converted.gguf")))
        model = load_model(checkpoint, torch.float32)
        apply_template(read_modelfile(name, file), model.tokenizer)
        # Ollama would reserve gigabytes for its largest image in such small patches, so its copy loses the encoder.
        file.write_bytes(re.sub(rb"(?s)(?<=\.vision\.block_count\x04\0\0\0).", b"\0", file.read_bytes()))
        return Converted(name, model, original, checkpoint)

    return converted


@pytest.fixture(scope="module", params=SERVED)
def name(request):
    """A model's name. Its tests run one after the other, so that Ollama loads it only once."""
    return request.param


def for_ollama(request):
    """Translate a request of OpenAI's API to Ollama's. Reasoning is off unless the request turns it on."""
    messages = copy.deepcopy(request["messages"])
    called = {call["id"]: call["function"]["name"] for one in messages for call in one.get("tool_calls", ())}
    for message in messages:
        message["tool_name"] = called.get(message.get("tool_call_id"), "")
        message["thinking"] = message.pop("reasoning_content", "")
        for call in message.get("tool_calls", ()):
            call["function"]["arguments"] = json.loads(call["function"]["arguments"])
    return {"messages": messages, "tools": request.get("tools"), "think": reasons(request), "truncate": False}


def reasons(request):
    return request.get("chat_template_kwargs", {}).get("enable_thinking", False)


def common_prompt(ollama, converted, request):
    """Check that both programs render a request alike, apart from BOS. Returns our prompt and Ollama's."""
    name, model, *_ = converted
    body = json.dumps(request | {"chat_template_kwargs": {"enable_thinking": reasons(request)}})
    ours = render_chat(model.tokenizer, decode_body(body.encode(), ChatBody)).text
    answer = ollama.post("/api/chat", model=name, options=OPTIONS, _debug_render_only=True, **for_ollama(request))
    theirs = answer["_debug_info"]["rendered_template"]
    bos = model.tokenizer.bos_token or ""
    assert ours.removeprefix(bos) == theirs.removeprefix(bos)
    return ours, theirs


def expected_log_probabilities(converted, answer, ids):
    """Return those of the 20 likeliest tokens."""
    if converted.name != "qwen3-next:latest":
        return [token["logprob"] for token in answer["logprobs"][0]["top_logprobs"]]
    # Ollama 0.24 labels this conversion as Qwen3.5, and then computes it with Qwen3.5's order of heads.
    with torch.no_grad():
        return converted.original(torch.tensor([ids])).logits[0, -1].log_softmax(0).topk(20).values.tolist()


def test_a_chat_has_the_same_tokens_and_log_probabilities(ollama, convert, name):
    converted = convert(name)
    tokenizer = converted.model.tokenizer
    ours, theirs = common_prompt(ollama, converted, CHAT)
    if name == "gemma2":  # the converter omits add_space_prefix, and llama.cpp's default is wrong for Gemma
        ours = ours.replace("_of_turn>", "_of_turn> ")
    if name == "lfm2":  # version 0.24 adds a second BOS token
        theirs = theirs.removeprefix(tokenizer.bos_token)
    ids = encode_escaped(tokenizer, ours, special_tokens=False)

    # Ollama reports nothing for a token that is only part of a character, and JSON begins with a whole one.
    plain = {"prompt": theirs, "template": "{{ .Prompt }}", "format": "json", "think": False, "options": OPTIONS}
    answer = ollama.post("/api/generate", model=converted.name, logprobs=True, top_logprobs=20, **plain)
    text_ids = ids[ids[0] != answer["context"][0] :]  # the context lacks a BOS token that the tokenizer adds
    assert (text_ids, len(ids)) == (answer["context"][: len(text_ids)], answer["prompt_eval_count"])

    expected = expected_log_probabilities(converted, answer, ids)
    (likeliest,) = likeliest_tokens(converted.model, [ids])
    tolerance = 2 * TOLERANCE if name == "gpt-oss" else TOLERANCE  # its experts take 8-bit activations
    assert [token.logprob for token in likeliest] == pytest.approx(expected, abs=tolerance)


def requests_for(capabilities):
    """Yield the conversations that Ollama takes for a model, with reasoning off and on, and their names."""
    for title, request in CONVERSATIONS.items():
        is_openais = title in ("text parts", "developer message")
        if not is_openais and ("tools" in capabilities or "tools" not in request):
            for thinks in (False, True)[: 1 + ("thinking" in capabilities)]:
                yield title, request | {"chat_template_kwargs": {"enable_thinking": thinks}}


def test_conversations_have_ollamas_prompts_with_and_without_tools_and_reasoning(ollama, convert, name):
    converted = convert(name)
    capabilities = ollama.post("/api/show", model=converted.name)["capabilities"]
    for title, request in requests_for(capabilities):
        if title not in DIFFERENT.get(name, ()):
            common_prompt(ollama, converted, request)


@pytest.mark.parametrize("name", [name for name, model in SERVED.items() if model.encoder])
def test_the_vision_encoder_inside_a_file_has_the_original_weights(convert, name):
    source = convert(name).checkpoint
    directory = encoder_directory(find_mmproj(source), source)
    found = load_file(directory / "model.safetensors")
    original, _ = vision_model(SERVED[name].encoder)
    wanted = {key: tensor for key, tensor in original.state_dict().items() if ENCODER_KEY.search(key)}
    assert found.keys() == wanted.keys()
    assert [key for key, tensor in wanted.items() if not tensor.equal(found[key].float())] == []

    encoder = VisionEncoder(directory, TensorFiles(directory), "cpu", tokens_max=70)
    look = encoder.look(png_of(noise(0)))
    assert encoder.read(look).isfinite().all()
    parts = [{"type": "image_url", "image_url": {"url": "unused"}}, {"type": "text", "text": "What?"}]
    sight = ChatImages("", encoder.mark, {id(parts[0]): look})
    prompt = render_chat(convert(name).model.tokenizer, ChatBody(messages=[ChatMessage("user", parts)]), sight=sight)
    assert (f"<|vision_start|>{look.text}<|vision_end|>What?" if "qwen" in name else f"{look.text}What?") in prompt.text


@pytest.mark.parametrize(("family", "pooling"), [("bert", "CLS"), ("nomic_bert", "MEAN")])
def test_an_embedding_model_has_the_same_tokens_and_vectors(ollama, family, pooling, tmp_path):
    texts = ["the mesh.", "nodes, tokens and a cafe"]  # Ollama 0.24 keeps accents, and for Nomic capitals
    source = make_model(tmp_path / "source", family)
    file = tmp_path / "file/model.gguf"
    file.parent.mkdir()
    write_gguf(source, file, gguf.PoolingType[pooling], more=lambda writer: writer.add_eos_token_id(3))
    ollama.create("embedder", file.parent)
    theirs = ollama.post("/api/embed", model="embedder", input=texts, options={"num_thread": 1})
    ours = embed(file, texts)
    assert ours.tokens == theirs["prompt_eval_count"]
    torch.testing.assert_close(unit(ours.vectors), torch.tensor(theirs["embeddings"]), atol=0.01, rtol=0)


def png_of(image):
    image.save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def assert_same_prompts(ollama, name, chats, **modelfile):
    """Give a converted model another Modelfile, and compare the prompts of chats and of a call of ``/api/generate``."""
    ollama.post("/api/create", model="derived", **{"from": name}, **modelfile)
    file = ollama_models([ollama.directory])["derived:latest"]
    layers = read_modelfile("derived:latest", file)
    source = Checkpoint.open(file)
    tokenizer = load_tokenizer(source.directory)
    add_modelfile(layers, tokenizer)
    service = SimpleNamespace(tokenizer=tokenizer, sampling={}, vision=None, context_tokens=512)
    encoder = PromptEncoder(service)
    bos = tokenizer.bos_token or ""

    def compare(chat, route, **request):
        body = ChatBody(messages=[ChatMessage(**message) for message in chat])
        ours, _ = trio.run(encode_chat, encoder, body, False, ())
        answer = ollama.post(
            route, model="derived", options=OPTIONS, _debug_render_only=True, truncate=False, **request
        )
        assert ours.text.removeprefix(bos) == answer["_debug_info"]["rendered_template"].removeprefix(bos), chat

    for roles in chats:
        chat = [{"role": role, "content": f" {role} {at}\n"} for at, role in enumerate(roles)]
        compare(chat, "/api/chat", messages=chat)
    encoder.keeps_system_first = True
    compare(
        [{"role": "system", "content": "S"}, {"role": "user", "content": "Q"}], "/api/generate", system="S", prompt="Q"
    )


@pytest.mark.parametrize("template", TEMPLATES)
def test_a_go_template_gives_the_same_prompts_for_any_order_of_messages(ollama, convert, template):
    middles = [roles for count in range(4) for roles in product(("system", "user", "assistant"), repeat=count)]
    chats = [
        (*roles, last) for roles in middles for last in ("user", "assistant") if "system" not in roles or last == "user"
    ]
    assert_same_prompts(ollama, convert("gemma2").name, chats, template=TEMPLATES[template])


@pytest.mark.parametrize("template", TEMPLATES)
def test_a_modelfiles_messages_begin_every_chat(ollama, convert, template):
    messages = [{"role": "user", "content": "2+2?"}, {"role": "assistant", "content": "4"}]
    chats = [("user",), ("system", "user"), ("user", "assistant", "user"), ("user", "assistant", "system", "user")]
    modelfile = {"template": TEMPLATES[template], "system": "Be brief.", "messages": messages}
    assert_same_prompts(ollama, convert("gemma2").name, chats, **modelfile)
