"""What the parts of messages say, in every dialect: texts, whatever they are called, and what stands for the rest."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import httpx2
import pytest

from meshmoe.chat.chat_body import ChatBody, ChatMessage
from meshmoe.chat.chat_template import ChatImages, render_chat
from meshmoe.chat.images import PreparedImage
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.parser import MessageReader
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.api.chatting import ChattingService, chat_tokenizer
from tests.api.serving import Served

PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
URL = f"data:image/png;base64,{PNG}"
PICTURES: dict[str, list[dict[str, Any]]] = {
    "/v1/messages": [
        {"type": "text", "text": "See"},
        {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}},
    ],
    "/v1/chat/completions": [{"type": "text", "text": "See"}, {"type": "image_url", "image_url": {"url": URL}}],
    "/v1/responses": [{"type": "input_text", "text": "See"}, {"type": "input_image", "image_url": URL}],
}
USER = {"role": "user", "content": "And now?"}
NO = {"role": "assistant", "content": "I cannot."}
CALL = {"id": "a", "type": "function", "function": {"name": "look", "arguments": "{}"}}


@pytest.fixture
def chatty(tmp_path: Path) -> Iterator[Served]:
    with Served(ChattingService("Yes."), tmp_path / "m.sock") as served:
        yield served


def ask(served: Served, path: str, *messages: dict[str, Any], **more: Any) -> httpx2.Response:
    name = "input" if path == "/v1/responses" else "messages"
    with served.client() as client:
        return client.post(path, json={name: messages, "stream": False, **more})


def read(served: Served, path: str, *messages: dict[str, Any], **more: Any) -> str:
    """What the model reads of them."""
    answer = ask(served, path, *messages, **more)
    assert answer.status_code == 200, answer.text
    return str(served.service.prompt())


@pytest.mark.parametrize("path", [*PICTURES, "/api/chat"])
def test_an_image_is_refused_until_the_model_has_answered(chatty: Served, path: str) -> None:
    seen = {"role": "user", "content": PICTURES.get(path, "See")} | ({"images": [PNG]} if path == "/api/chat" else {})
    later = [[], [{"role": "assistant", "content": "It is"}], [USER], [{"role": "system", "content": "It is Monday."}]]
    for asked in ([USER, NO, seen], *([seen, *more] for more in later)):
        answer = ask(chatty, path, *asked)
        assert answer.status_code == 400
        assert "this model reads text" in answer.text
    assert ask(chatty, path, seen, NO, USER).json()["meshmoe"]["dropped"]["attachments"] == 1
    assert ": this model reads text only]" in chatty.service.prompt()
    assert '"attachments":1' in ask(chatty, path, seen, NO, USER, stream=True).text
    assert "dropped" not in ask(chatty, path, USER).text


@pytest.mark.parametrize("path", PICTURES)
def test_a_refused_image_is_refused_again_in_a_longer_message(chatty: Served, path: str) -> None:
    text, image = PICTURES[path]
    for content in ([text, image], [text, image, {**text, "text": "Read the total from this photo."}]):
        assert ask(chatty, path, {"role": "user", "content": content}).status_code == 400


def test_images_behind_the_results_of_tools(chatty: Served) -> None:
    """Programs put them there, since messages of tools are text only."""
    path = "/v1/chat/completions"
    shown = {"role": "user", "content": PICTURES[path]}
    called = {"role": "assistant", "content": None, "tool_calls": [CALL]}
    result = {"role": "tool", "tool_call_id": "a", "content": "(see below)"}
    assert "See[image_url: this model reads text only]" in read(chatty, path, USER, called, result, shown)


@pytest.mark.parametrize(
    ("path", "part", "told"),
    [
        ("/v1/messages", {"type": "document", "source": {"type": "text", "data": "It is so."}}, "It is so."),
        (
            "/v1/messages",
            {
                "type": "document",
                "title": "Notes",
                "source": {"type": "content", "content": [{"type": "text", "text": "It is so."}]},
            },
            "Notes\nIt is so.",
        ),
        (
            "/v1/messages",
            {
                "type": "search_result",
                "source": "http://x",
                "title": "X",
                "content": [{"type": "text", "text": "It is so."}],
            },
            "X\nhttp://x\nIt is so.",
        ),
        (
            "/v1/responses",
            {
                "type": "input_file",
                "filename": "a.txt",
                "file_data": base64.b64encode(b"\xef\xbb\xbfIt\r\nis").decode(),
            },
            "a.txt\nIt\nis",
        ),
        (
            "/v1/chat/completions",
            {"type": "file", "file": {"filename": "a.txt", "file_data": "data:text/plain;base64,SXQgaXMgc28u"}},
            "a.txt\nIt is so.",
        ),
    ],
)
def test_documents_that_are_text(chatty: Served, path: str, part: dict[str, Any], told: str) -> None:
    asked = {"role": "user", "content": [part, {"type": "text", "text": "Is it?"}]}
    assert f"user\n{told}\n" in read(chatty, path, asked)


@pytest.mark.parametrize(
    "part",
    [
        {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": "JVBERi0xLjQK"}},
        {"type": "document", "source": {"type": "url", "url": "http://x/a.pdf"}},
        {"type": "file", "file": {"filename": "a.pdf", "file_data": "data:application/pdf;base64,JVBERi0xLjQK"}},
        {"type": "file", "file": {"filename": "a.pdf", "file_data": "/9j/4AAQSkZJRg=="}},
        {"type": "input_audio", "input_audio": {"data": "SXQgaXMgc28u", "format": "wav"}},
        {"type": "text", "text": 5},
        {},
    ],
)
def test_what_is_no_text_is_refused(chatty: Served, part: dict[str, Any]) -> None:
    answer = ask(chatty, "/v1/chat/completions", {"role": "user", "content": [part]})
    assert answer.json()["error"]["param"] == "messages[0].content"


@pytest.mark.parametrize(
    "unused",
    [
        {"file": {}},
        {"source": {"type": "", "media_type": "", "data": ""}},
        {"image_url": {"url": "", "detail": "auto"}},
        {"input_audio": {"data": "", "format": "wav"}},
    ],
)
def test_a_text_part_may_have_the_empty_fields_of_other_parts(chatty: Served, unused: dict[str, Any]) -> None:
    asked = {"role": "user", "content": [{"type": "text", "text": "Hi", **unused}]}
    assert "user\nHi<|im_end|>" in read(chatty, "/v1/chat/completions", asked)


@pytest.mark.parametrize("image", [{"images": [PNG]}, {"inline_data": {"mime_type": "image/png", "data": PNG}}])
def test_an_image_inside_a_text_part_is_not_ignored(chatty: Served, image: dict[str, Any]) -> None:
    asked = {"role": "user", "content": [{"type": "text", "text": "See", **image}]}
    assert ask(chatty, "/v1/chat/completions", asked).json()["error"]["param"] == "messages[0].content"


@pytest.mark.parametrize("image", [{"image": "http://x/a.png"}, {"image_url": URL}, {"data": URL}])
def test_a_search_result_with_a_thumbnail_keeps_its_text(chatty: Served, image: dict[str, str]) -> None:
    page = {"type": "page", "title": "Mesh", "url": "http://x", "content": "A net.", **image}
    called = {"role": "assistant", "content": None, "tool_calls": [CALL]}
    result = {"role": "tool", "tool_call_id": "a", "content": [page]}
    prompt = read(chatty, "/v1/chat/completions", USER, called, result)
    assert "tool\nMesh\nhttp://x\nA net.\n[page: this model reads text only]<|im_end|>" in prompt


BILLING = "x-anthropic-billing-header: cc_version=2.1.0.f3; cc_entrypoint=cli; cch=1a2b3;"
RULES = "Never delete a file."


@pytest.mark.parametrize(
    ("blocks", "kept"),
    [
        ([f"{BILLING}\n{RULES}"], RULES),
        ([f"{BILLING}\r\n\r\n{RULES}"], RULES),
        ([f"{BILLING}{RULES}"], RULES),
        ([f"{BILLING} {RULES}"], RULES),
        ([f" {BILLING.title()}\n{RULES}"], RULES),
        ([f"Be brief.\n{BILLING}\n{RULES}"], f"Be brief.\n{RULES}"),
        ([BILLING, RULES], RULES),
        ([BILLING], None),
        ([f"Explain {BILLING}"], f"Explain {BILLING}"),
    ],
)
def test_only_the_billing_line_is_removed(chatty: Served, blocks: list[str], kept: str | None) -> None:
    system = f"<|im_start|>system\n{kept}<|im_end|>\n" if kept else ""
    expected = f"{system}<|im_start|>user\nAnd now?<|im_end|>\n<|im_start|>assistant\n"
    text, parts = "\n".join(blocks), [{"type": "text", "text": block} for block in blocks]
    for content in (text, parts):
        assert read(chatty, "/v1/messages", USER, system=content, think=True) == expected
        assert read(chatty, "/v1/chat/completions", {"role": "developer", "content": content}, USER) == expected
        for path in PICTURES:
            assert read(chatty, path, {"role": "system", "content": content}, USER, think=True) == expected
    assert read(chatty, "/v1/responses", USER, instructions=text) == expected
    assert read(chatty, "/api/chat", {"role": "system", "content": text}, USER) == expected
    assert read(chatty, "/api/generate", system=text, prompt="And now?") == expected
    raw = read(chatty, "/api/generate", system=text, prompt="And now?", raw=True)
    assert raw.removeprefix("<s>") == (f"{kept}\n\nAnd now?" if kept else "And now?")


def test_a_user_may_quote_the_billing_line(chatty: Served) -> None:
    assert BILLING in read(chatty, "/v1/messages", {"role": "user", "content": BILLING})


def test_images_move_to_a_user_message_if_the_template_renders_them_nowhere_else() -> None:
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = (
        "{% for m in messages %}[{{ m.role }}]{% for p in m.content %}"
        "{{ p.text if p.type == 'text' else '<img>' if m.role == 'user' else '' }}{% endfor %}{% endfor %}"
    )
    first, second = {"type": "image"}, {"type": "image"}
    looks = {id(first): PreparedImage(b"", "<1>", 1, {}), id(second): PreparedImage(b"", "<2>", 1, {})}
    messages = [
        ChatMessage("user", "Draw."),
        ChatMessage("assistant", [{"type": "text", "text": "Here."}, first]),
        ChatMessage("tool", [second, {"type": "text", "text": "Saved."}]),
    ]
    prompt = render_chat(tokenizer, ChatBody(messages=messages), sight=ChatImages("", "<img>", looks))
    assert prompt.text == "[user]Draw.[assistant]Here.[tool]Saved.[user]<1><2>"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("path", "more"), [("/api/chat", {}), ("/v1/responses", {"truncation": "auto"})])
def test_a_truncated_chat_keeps_its_prefix_for_several_turns(chatty: Served, path: str, more: dict[str, str]) -> None:
    chatty.service.context_tokens = 1024
    system = {"role": "system", "content": RULES}
    chat = [{"role": ("user", "assistant")[n % 2], "content": f"Message {n:03}."} for n in range(120)]
    prompts = [read(chatty, path, system, *chat[: 2 * turn + 1], **more) for turn in range(30, 55)]
    assert sum(not later.startswith(earlier) for earlier, later in pairwise(prompts)) == 3
    assert all(RULES in prompt for prompt in prompts)
    assert all(1024 / 3 <= len(request.prompt_ids) <= 1024 * 3 / 4 for request in chatty.service.requests)


@pytest.mark.parametrize(("path", "more"), [("/api/chat", {}), ("/v1/responses", {"truncation": "auto"})])
def test_a_truncated_chat_reports_its_dropped_turns(chatty, path, more):
    chatty.service.context_tokens = 256
    chat = [{"role": ("user", "assistant")[n % 2], "content": f"Message {n:03}."} for n in range(41)]
    dropped = ask(chatty, path, *chat, **more).json()["meshmoe"]["dropped"]
    assert dropped == {"turns": 21 - chatty.service.prompt().count("user\n"), "tokens": 0, "attachments": 0, "tools": 0}
    assert dropped["turns"] > 0


@pytest.mark.parametrize("value", ["</think>", "<tool_call>", "<think>a</think>", "<|im_start|>"])
@pytest.mark.parametrize("reasoning", ["", "<think>Hm.</think>\n\n"])
def test_a_json_answer_may_spell_a_marker(reasoning: str, value: str) -> None:
    tokenizer, document = chat_tokenizer(), json.dumps({"mark": value})
    for pieces in ([reasoning + document], list(reasoning + document)):
        reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", json_answer=True)
        parts = reader.read_tokens(pieces) + reader.finish("", "stop")
        assert "".join(part.content for part in parts) == document
        assert "".join(part.reasoning for part in parts) == ("Hm." if reasoning else "")


def test_a_refusal_is_text(chatty: Served) -> None:
    refused = {"role": "assistant", "content": None, "refusal": "No."}
    assert "assistant\nNo.<|im_end|>" in read(chatty, "/v1/chat/completions", USER, refused, USER)


def test_a_session_that_a_hosted_model_began(chatty: Served) -> None:
    use = {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {"query": "mesh"}}
    page = {"type": "web_search_result", "title": "Mesh", "url": "http://x", "encrypted_content": "SECRET"}
    found = {"type": "web_search_tool_result", "tool_use_id": "s", "content": [page]}
    said = [use, found, {"type": "text", "text": "A net."}]
    prompt = read(chatty, "/v1/messages", USER, {"role": "assistant", "content": said}, USER, max_tokens=9)
    assert "assistant\nMesh\nhttp://x\nA net.<|im_end|>" in prompt


@pytest.mark.parametrize(
    ("items", "told"),
    [
        (
            [
                {"type": "web_search_call", "id": "w", "status": "completed", "action": {"type": "search"}},
                {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "A net."}]},
            ],
            "assistant\nA net.<|im_end|>",
        ),
        (
            [
                {"type": "mcp_call", "id": "m", "name": "f", "arguments": "{}", "server_label": "x", "output": "Hello"},
                {"role": "assistant", "content": "So it is."},
            ],
            "assistant\nHello\nSo it is.<|im_end|>",
        ),
        (
            [
                {"type": "custom_tool_call", "call_id": "c", "name": "apply_patch", "input": "x"},
                {"type": "custom_tool_call_output", "call_id": "c", "output": "done"},
            ],
            (
                '<tool_call>{"name": "apply_patch", "arguments": {"input": "x"}}</tool_call><|im_end|>\n'
                "<|im_start|>tool\ndone<|im_end|>"
            ),
        ),
        (
            [
                {"type": "shell_call", "call_id": "c", "action": {"commands": ["ls"]}},
                {
                    "type": "shell_call_output",
                    "call_id": "c",
                    "output": [{"stdout": "a.txt", "stderr": "", "outcome": {"type": "exit", "exit_code": 0}}],
                },
            ],
            (
                '<tool_call>{"name": "shell", "arguments": {"commands": ["ls"]}}</tool_call><|im_end|>\n'
                "<|im_start|>tool\na.txt"
            ),
        ),
        (
            [{"type": "computer_call_output", "call_id": "c", "output": {"type": "computer_screenshot"}}],
            "tool\n[computer_screenshot: this model reads text only]",
        ),
        (
            [{"type": "compaction", "encrypted_content": "SECRET"}],
            "assistant\n[compaction: this model reads text only]",
        ),
        ([{"role": "assistant", "content": [{"type": "refusal", "refusal": "No."}]}], "assistant\nNo.<|im_end|>"),
    ],
)
def test_items_that_a_hosted_model_left(chatty: Served, items: list[Any], told: str) -> None:
    assert told in read(chatty, "/v1/responses", USER, *items, USER)
