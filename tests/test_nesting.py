"""Wherever outside input can nest, it works at its limit, and is refused beyond that with the limit in the message."""

import base64
import io
import json
import shutil
import struct
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from meshmoe.api.http.journal import Entry, take_entries
from meshmoe.api.prompt.request_body import decode_body
from meshmoe.chat.chat_body import ChatBody
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.formats.go_templates import check_nesting, jinja_of
from meshmoe.chat.formats.modelfile import parameters_of
from meshmoe.chat.schema.normalize import normalize
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.output_check import OutputCheck
from meshmoe.chat.tools.parser import MessageReader
from meshmoe.chat.tools.partial_calls import is_valid
from meshmoe.cli.chat.files import read_messages
from meshmoe.core.errors import ConfigError, MeshmoeError, WireError
from meshmoe.core.nesting import DEPTH_MAX, NestingError
from meshmoe.core.token import PREFIX, JoinToken, Ticket, decode_token
from meshmoe.documents.document import UnreadableFileError
from meshmoe.documents.reader import parse_document
from meshmoe.engine.scheduler.follower import read_run
from meshmoe.lab.models.tiny import byte_tokenizer
from meshmoe.mesh.gossip.values import unpack
from meshmoe.model import bundled
from meshmoe.model.config_file import load_config
from meshmoe.model.files.local import read_index
from meshmoe.model.files.ollama import read_modelfile
from meshmoe.model.files.truncation import require_whole
from meshmoe.model.gguf.header import Header
from meshmoe.model.kinds import read_json
from meshmoe.model.tokenizer import load_tokenizer
from tests.api.chatting import ChattingService, chat_tokenizer
from tests.api.serving import Served
from tests.chat.tools.format_samples import TOOLS, model, together
from tests.documents.writing import word_of

FAR = 100_000
USER = {"role": "user", "content": "Hi"}
DEEP = "DEEP"
"""Stands for a value that is too deep for Python to encode."""


def lists(depth):
    return "[" * depth + "]" * depth


def schema(depth):
    """Return the schema that has the most subschemas for its depth."""
    return '{"type": "array", "items": ' * (depth - 1) + '{"pattern": "a"}' + "}" * (depth - 1)


def with_deep(value, deep):
    return json.dumps(value).replace(f'"{DEEP}"', deep)


def with_member(value, depth):
    return with_deep({**value, "other": DEEP}, lists(depth - 1))


def written(path, text):
    path.write_text(text, encoding="utf-8")
    return path


def with_extra_field(struct_, depth):
    return msgspec.msgpack.encode([*msgspec.structs.astuple(struct_), msgspec.Raw(b"\x91" * (depth - 1) + b"\0")])


def arguments(depth, _):
    call = {"id": "a", "type": "function", "function": {"name": "f", "arguments": with_member({}, depth)}}
    body = json.dumps({"messages": [USER, {"role": "assistant", "tool_calls": [call]}]})
    assert lists(depth - 1) in render_chat(chat_tokenizer(), decode_body(body.encode(), ChatBody)).text


def answer(depth, _):
    schema = normalize({"items": {"$ref": "#"}, "pattern": "a"}, is_strict=True)
    OutputCheck(schema).finish("stop", lists(depth))


def journal(depth, _):
    packed = with_extra_field(Entry(b"a"), depth)
    assert take_entries(bytearray(struct.pack("<I", len(packed)) + packed)) == [Entry(b"a")]


def ollama_manifest(depth, directory):
    manifest = written(directory / "manifest", with_member({"layers": []}, depth))
    read_modelfile("m", directory / "blobs" / "weights", {"m": manifest})


def model_file(name, load):
    def read(depth, directory):
        for path in (Path(bundled.__file__).parent / "edge-12m").glob("*.json"):
            shutil.copyfile(path, directory / path.name)
        content = json.loads((directory / name).read_bytes())
        if name == "tokenizer.json":  # It allows unknown keys only further inside.
            content["model"]["other"] = DEEP
            written(directory / name, with_deep(content, lists(depth - 2)))
        else:
            written(directory / name, with_member(content, depth))
        load(directory)

    return read


def index(depth, directory):
    assert read_index(written(directory / "index.json", with_member({"weight_map": {"a": "b"}}, depth)))


def other_model_file(depth, directory):
    assert read_json(written(directory / "modules.json", lists(depth)), list)


def gguf(depth, _):
    entry = struct.pack("<Q1sI", 1, b"a", 9) + struct.pack("<IQ", 9, 1) * (depth - 1) + struct.pack("<IQ", 0, 0)
    data = b"GGUF" + struct.pack("<IQQ", 3, 0, 1) + entry
    assert json.dumps(Header(io.BytesIO(data), len(data)).metadata()["a"]) == lists(depth)


def ollama_parameters(depth, _):
    assert parameters_of(Modelfile("m", parameters=with_member({}, depth)))


def go_template(template):
    check_nesting(template)
    assert "Hi" in byte_tokenizer().apply_chat_template([USER], chat_template=jinja_of(template), tokenize=False)


def go_blocks(depth, _):
    go_template("{{ if .Prompt }}" * depth + "{{ .Prompt }}" + "{{ end }}" * depth)


def go_parentheses(depth, _):
    go_template("{{ " + "(or " * depth + ".Prompt" + ' "")' * depth + " }}")


def conversation_file(depth, directory):
    assert read_messages(written(directory / "chat.json", f"[{with_member(USER, depth - 1)}]"))


def word_file(depth, _):
    inner = depth - 5
    body = f"<w:p>{'<w:smartTag>' * inner}<w:r><w:t>Hi</w:t></w:r>{'</w:smartTag>' * inner}</w:p>"
    assert "Hi" in parse_document(word_of(body)).text


ENTRY_POINTS = {
    "call in a request": (arguments, DEPTH_MAX),
    "JSON answer": (answer, DEPTH_MAX),
    "peer's journal": (journal, DEPTH_MAX),
    "Ollama manifest": (ollama_manifest, DEPTH_MAX),
    "config.json": (model_file("config.json", load_config), DEPTH_MAX),
    "tokenizer_config.json": (model_file("tokenizer_config.json", load_tokenizer), DEPTH_MAX),
    "tokenizer.json": (model_file("tokenizer.json", load_tokenizer), DEPTH_MAX),
    "safetensors index": (index, DEPTH_MAX),
    "modules.json": (other_model_file, DEPTH_MAX),
    "GGUF array": (gguf, DEPTH_MAX),
    "Ollama parameters": (ollama_parameters, DEPTH_MAX),
    "Go blocks": (go_blocks, 32),
    "Go parentheses": (go_parentheses, 32),
    "--conversation": (conversation_file, DEPTH_MAX),
    "Word file": (word_file, DEPTH_MAX),
}


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_an_entry_point(name, tmp_path):
    enter, limit = ENTRY_POINTS[name]
    enter(limit, tmp_path)
    for depth in (limit + 1, FAR):
        with pytest.raises((MeshmoeError, UnreadableFileError, NestingError), match=f"more than {limit} "):
            enter(depth, tmp_path)


PARAMETERS = {"type": "object", "properties": {"a": DEEP}}
FUNCTION = {"name": "f", "parameters": PARAMETERS, "strict": True}
CHAT = {"messages": [USER], "tools": [{"type": "function", "function": FUNCTION}]}
BODIES = {
    "/v1/chat/completions": (CHAT, 6),
    "/api/chat": ({**CHAT, "stream": False}, 6),
    "/v1/responses": ({"input": "Hi", "stream": True, "tools": [{"type": "function", **FUNCTION}]}, 5),
    "/v1/messages": ({"messages": [USER], "max_tokens": 9, "tools": [{"name": "f", "input_schema": PARAMETERS}]}, 5),
    "/v1/completions": ({"prompt": "Hi", "response_format": {"type": "json_schema", "schema": DEEP}}, 2),
}
"""For each route, a request with a schema, and the levels around that."""


@pytest.mark.parametrize("path", BODIES)
def test_a_request_body(path, tmp_path):
    body, outer = BODIES[path]
    with Served(ChattingService("[]"), tmp_path / "m.sock") as served, served.client() as client:
        response = client.post(path, content=with_deep(body, schema(DEPTH_MAX - outer)))
        assert response.status_code == 200, response.text
        assert "[]" in response.text
        for depth in (DEPTH_MAX + 1, FAR):
            response = client.post(path, content=with_deep(body, schema(depth - outer)))
            assert response.status_code == 400
            assert "nested more than 100 levels deep" in response.text


@pytest.mark.parametrize(
    ("name", "output"),
    [
        ("hermes", '<tool_call>{"name": "get_weather", "arguments": {"near": DEEP}}</tool_call>'),
        ("lfm", "<|tool_call_start|>[get_weather(near=[DEEP, 'a'])]<|tool_call_end|>"),
    ],
)
def test_a_models_call_can_be_sent_back_or_is_invalid(name, output):
    tokenizer = model(name)
    for depth in (60, DEPTH_MAX, 5000):
        reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", TOOLS)
        ((_, called),) = together(reader.finish(output.replace(DEEP, lists(depth)), "stop"))[2]
        assert is_valid(called) == (depth == 60)


def test_input_that_is_only_reported_as_damaged(tmp_path):
    def token(depth):
        packed = with_extra_field(JoinToken([("a", 1)], bytes(32), Ticket(bytes(8), 0, bytes(16))), depth)
        return PREFIX + base64.urlsafe_b64encode(packed).decode()

    decode_token(token(DEPTH_MAX))
    with pytest.raises(ConfigError, match="is not a join token"):
        decode_token(token(DEPTH_MAX + 1))
    usage = b"\x94\xa1a\0\x90"  # a book, a time and no callers, before a further field
    assert unpack("usage", usage + b"\x91" * (DEPTH_MAX - 1) + b"\0") is not None
    assert unpack("usage", usage + b"\x91" * DEPTH_MAX + b"\0") is None
    with pytest.raises(WireError, match="at most length 9"):
        read_run(b"\x9a" + bytes(3) + b"\x90\0\0\xc0\xc4\0\xc2" + b"\x91" * FAR, 2, SimpleNamespace())
    (tmp_path / "model.safetensors").write_bytes(struct.pack("<Q", FAR) + b"[" * FAR)
    assert not require_whole(tmp_path / "model.safetensors")
