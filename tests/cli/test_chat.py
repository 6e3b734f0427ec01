"""Ollama's habits in `meshmoe run`, and how a chat looks on a terminal."""

import io
import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.cli.chat.wrapping import WordWrapper
from meshmoe.core.errors import ExpertUnavailableError
from tests.api.scripted import tokenizer
from tests.cli.conftest import start
from tests.cli.terminal import Terminal


def prompts(served):
    return [tokenizer().decode(request.prompt_ids) for request in served.service.requests]


def typed(*lines):
    return io.BufferedReader(io.BytesIO("\n".join(lines).encode()))


def wrapped(pieces, width):
    wrapper = WordWrapper(width)
    return "".join(map(wrapper.feed, pieces)) + wrapper.flush()


@settings(max_examples=200)
@given(st.lists(st.text("abc \n", max_size=6), max_size=20), st.integers(1, 12))
@example(["the earplu", "gs"], 10)
def test_lines_fit_and_break_between_words_however_the_text_arrives(pieces, width):
    text = "".join(pieces)
    shown = wrapped(pieces, width)
    assert shown == wrapped([text], width)
    assert all(len(line) <= width for line in shown.split("\n"))
    assert "".join(shown.split()) == "".join(text.split())
    if all(len(word) <= width for word in text.split()):
        assert shown.split() == text.split()


def test_indentation_stays_and_wide_characters_take_two_columns():
    assert wrapped(["def f():\n    return 1"], 20) == "def f():\n    return 1"
    assert wrapped(["the earplu", "gs"], 10) == "the\nearplugs"
    assert wrapped(["你好世界 e\u0301"], 5) == "你好\n世界\ne\u0301"


def test_a_first_word_that_is_a_model_selects_it(served, invoke, tmp_path):
    assert invoke("run", "edge-12m:latest", "Hi", "there", "--max-tokens", "1").exit_code == 0
    (tmp_path / "question").write_text("Why?\n")
    with (tmp_path / "question").open() as question:
        assert start("run", "edge-12m", "--max-tokens", "1", stdin=question).wait(60) == 0
    assert prompts(served) == ["User: Hi there\nAssistant:", "User: Why?\nAssistant:"]
    result = invoke("run", "llama3.2", "Hi")
    assert (result.exit_code, "No model is named 'llama3.2'" in result.stderr) == (2, True)


def test_a_saved_chat_continues_with_its_settings_and_a_loaded_model_starts_anew(served, invoke):
    served.service.text = "A net."
    served.service.once = True
    assert invoke("run", "--chat", input=typed("/set top_k 3", "one", "/save mine")).exit_code == 0
    result = invoke("run", "--chat", input=typed("/load mine", "two", "/show info", "/load edge-12m", "three"))
    assert "model: edge-12m\nruns on: the mesh\ncontext: 512 tokens" in result.stderr
    assert prompts(served)[1:] == ["User: one\nAssistant: A net.\nUser: two\nAssistant:", "User: three\nAssistant:"]
    assert served.service.requests[1].sampling.top_k == 3
    for line in ("/load other", "/save ../up", "/show modelfile", "/set parameter num_ctx 8192"):
        assert invoke("run", "--chat", input=typed(line)).exit_code == 2
    assert len(served.service.requests) == 3


@pytest.mark.slow
def test_run_continues_a_saved_chat_by_its_name_and_flags_override_its_settings(served, invoke):
    served.service.text = "A net."
    served.service.once = True
    assert invoke("run", "--chat", input=typed("/set top_k 3", "/set seed 1", "one", "/save mine")).exit_code == 0
    terminal = Terminal("run", "mine", "--seed", "2", TERM="dumb")
    terminal.until(b"> ")
    terminal.type(b"two\n")
    terminal.until(b"A net.")
    terminal.until(b"> ")
    terminal.type(b"\x04")
    assert terminal.end() == 0
    assert prompts(served)[1] == "User: one\nAssistant: A net.\nUser: two\nAssistant:"
    assert (served.service.requests[1].sampling.top_k, served.service.requests[1].sampling.seed) == (3, 2)


@pytest.mark.slow
def test_a_plain_terminal_gets_no_escape_codes_and_an_error_on_its_own_line(served):
    served.service.fail_after = (12, ExpertUnavailableError("expert 3/17 is gone"))
    terminal = Terminal("run", TERM="dumb", COLUMNS="20")
    terminal.until(b"> ")
    terminal.type(b'"""one\ntwo"""\n')
    terminal.until(b"\r\nexpert 3/17 is gone\r\n> ")
    terminal.type(b"\x04")
    assert terminal.end() == 0
    assert prompts(served) == ["User: one\ntwo\nAssistant:"]
    assert b"\x1b" not in terminal.shown
    reply = re.search(r'two"""\r\n(?:\. )?(.*)\r\nexpert', terminal.shown.decode(), re.DOTALL)[1].split("\r\n")
    assert len(reply) > 1
    assert max(map(len, reply)) <= 20


@pytest.mark.slow
def test_the_up_key_brings_back_the_input_of_an_earlier_chat(served):
    for keys in (b"hello\r", b"\x1b[A\x1b[A\r"):
        terminal = Terminal("run", "--max-tokens", "1")
        terminal.until(b"> ")
        terminal.type(keys)
        terminal.until(b"tokens/s")
        terminal.until(b"> ")
        terminal.type(b"\x04")
        assert terminal.end() == 0
    assert prompts(served) == ["User: hello\nAssistant:"] * 2
