"""In a chat, stop strings end the answer and not the reasoning."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.chat.tools.call_syntax import ReasoningMarks
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.sampling.detokenizer import StoppingText
from tests.api.chatting import ChattingService, chat_tokenizer
from tests.api.serving import Served

THOUGHT = "They wrote Question: which city?\n\nI know it."
TEXT = f"<think>\n{THOUGHT}\n</think>\n\nParis. Question: and Spain?\n\nMadrid."
THINK = ReasoningMarks("<think>", "</think>")
CHANNELS = ReasoningMarks("<c>analysis<m>", "<end>", ("<start>assistant", "<c>final<m>"))


@pytest.fixture(scope="module")
def chatty(tmp_path_factory):
    with Served(ChattingService(TEXT), tmp_path_factory.mktemp("api") / "m.sock") as served:
        yield served


def post(served, path, **fields):
    with served.client() as client:
        body = {"messages": [{"role": "user", "content": "A"}], "stream": False, **fields}
        return client.post(path, json=body).json()


@pytest.mark.parametrize(
    ("stop", "content"),
    [("Question:", "Paris. "), ("\n", "Paris. Question: and Spain?"), ("Paris", ""), ("</think>", "")],
)
def test_the_reasoning_stays_whole(chatty, stop, content):
    message = post(chatty, "/v1/chat/completions", stop=[stop])["choices"][0]["message"]
    assert (message["reasoning_content"], message["content"].strip()) == (THOUGHT, content.strip())


def test_the_same_holds_for_ollamas_and_anthropics_clients(chatty):
    assert post(chatty, "/api/chat", options={"stop": ["Question:"]})["message"]["content"].strip() == "Paris."
    answer = post(chatty, "/v1/messages", stop_sequences=["Question:"], thinking={"type": "adaptive"})
    assert (answer["content"][-1]["text"].strip(), answer["stop_sequence"]) == ("Paris.", "Question:")


def generated(text, stop, marks):
    tokenizer = chat_tokenizer()
    stopping = StoppingText(tokenizer, SamplingParams(stop=(stop,), reasoning=marks), ())
    shown = ""
    for token in tokenizer.encode(text, add_special_tokens=False):
        piece, stopped = stopping.push(token)
        shown += piece
        if stopped:
            break
    return shown + stopping.finish()[0]


@settings(max_examples=150, derandomize=True, deadline=None)
@given(
    frame=st.sampled_from(
        [
            (THINK, " <think>{}</think>\n\n"),
            (THINK, ""),
            (ReasoningMarks("<think>", "</think>", is_open=True), "{}</think>\n"),
            (CHANNELS, "<c>analysis<m>{}<end><start>assistant<c>final<m>"),
        ]
    ),
    thought=st.text("a<\n", max_size=6),
    answer=st.text("a<\n", max_size=6).map(str.lstrip),
    stop=st.text("a<\n", min_size=1, max_size=2),
)
def test_the_output_ends_at_the_first_stop_string_of_the_answer(frame, thought, answer, stop):
    marks, before = frame
    before = before.format(thought)
    assert generated(before + answer, stop, marks) == before + answer.partition(stop)[0]
