from __future__ import annotations

import io
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import Result

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.cli.chat import input as chat_input
from meshmoe.cli.chat.input import Typed
from meshmoe.core.errors import CapacityError, ExpertUnavailableError
from meshmoe.core.process.starting import starting_note
from tests.api.chatting import ChattingService
from tests.api.scripted import TEXT, tokenizer
from tests.api.serving import Served
from tests.cli.conftest import start
from tests.cli.terminal import Terminal
from tests.documents.writing import pdf_of, scan, text_at

type Invoke = Callable[..., Result]


def text_of(tokens: int) -> str:
    return str(tokenizer().decode(tokenizer().encode(TEXT)[:tokens]))


def test_continues_a_text(served: Served, invoke: Invoke) -> None:
    result = invoke("run", "hello", "--max-tokens", "5")
    assert (result.exit_code, result.stdout, result.stderr) == (0, text_of(5) + "\n", "")
    (request,) = served.service.requests
    assert request.prompt_ids == tuple(tokenizer().encode("hello"))
    assert request.sampling.temperature == 0, "a base model without a recommendation"


def test_samples_as_the_model_recommends(served: Served, invoke: Invoke) -> None:
    served.service.sampling = {"temperature": 0.6, "top_k": 20}
    for flags in ((), ("--chat",), ("--temperature", "0")):
        assert invoke("run", "hello", "--max-tokens", "2", *flags).exit_code == 0
    asked = [(request.sampling.temperature, request.sampling.top_k) for request in served.service.requests]
    assert asked == [(0.6, 20), (0.6, 20), (0, 20)]


def test_samples_a_base_model_with_the_defaults_of_the_node(served: Served, invoke: Invoke) -> None:
    served.service.defaults = RequestDefaults(sampling={"temperature": 0.75})
    assert invoke("run", "hello", "--max-tokens", "2").exit_code == 0
    assert served.service.requests[0].sampling.temperature == 0.75


def test_all_flags_arrive(served: Served, invoke: Invoke) -> None:
    flags = "--max-tokens 3 --temperature 0.5 --top-p 0.9 --top-k 7 --min-p 0.1 --repetition-penalty 1.5 --seed 9"
    flags += " --frequency-penalty 0.5 --presence-penalty -1"
    result = invoke("run", "hello", *flags.split(), "--stop", "a", "--stop", "b c", "--ignore-eos")
    assert result.exit_code == 0
    sampling = served.service.requests[0].sampling
    assert (sampling.max_tokens, sampling.temperature, sampling.top_p, sampling.top_k) == (3, 0.5, 0.9, 7)
    assert (sampling.min_p, sampling.repetition_penalty, sampling.seed) == (0.1, 1.5, 9)
    assert (sampling.frequency_penalty, sampling.presence_penalty) == (0.5, -1)
    assert (sampling.stop, sampling.ignore_eos) == (("a", "b c"), True)


def test_chat(served: Served, invoke: Invoke) -> None:
    result = invoke("run", "--chat", "hello", "--max-tokens", "2")
    assert result.stdout == text_of(2) + "\n"
    assert tokenizer().decode(served.service.requests[0].prompt_ids) == "User: hello\nAssistant:"


def prompts(served: Served) -> list[str]:
    return [tokenizer().decode(request.prompt_ids) for request in served.service.requests]


def typed(text: str, encoding: str = "utf-8") -> io.BufferedReader:
    """Standard input as a process has it."""
    return io.BufferedReader(io.BytesIO(text.encode(encoding)))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_a_conversation_line_by_line(served: Served, invoke: Invoke, encoding: str) -> None:
    served.service.text, served.service.once = "A net.", True
    result = invoke("run", "--chat", input=typed("What is a mesh?\n\nAnd aĊmess?\r\n", encoding))
    assert (result.exit_code, result.stdout, result.stderr) == (0, "A net.\nA net.\n", "")
    first = "User: What is a mesh?\nAssistant:"
    assert prompts(served) == [first, f"{first} A net.\nUser: And aĊmess?\nAssistant:"]
    assert served.service.requests[0].sampling.max_tokens > 256, "an answer has an end of its own"


def test_chat_commands(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    served.service.once = True
    file = tmp_path / "talk.json"
    file.write_text('[{"role": "system", "content": "Be brief."}]')
    result = invoke("run", "--conversation", str(file), input=typed("one\n/?\n/clear\n/usr\n/bye\nthree\n", "utf-8"))
    assert result.exit_code == 0
    assert all(command in result.stderr for command in ("/bye", "/clear", "/?"))
    _, second = prompts(served)
    assert "one" not in second
    assert [message["content"] for message in json.loads(file.read_text())][:-1] == ["Be brief.", "/usr"]


def test_set_changes_the_system_prompt_and_the_sampling(served: Served, invoke: Invoke) -> None:
    served.service.text = "A net."
    served.service.once = True
    lines = "one\n/set system Be kind.\n/set parameter temperature 0.25\n/set top-k default\n/show\ntwo\n"
    result = invoke("run", "--system", "Be brief.", "--top-k", "7", input=typed(lines, "utf-8"))
    assert result.exit_code == 0
    assert "temperature: 0.25\ntop_k: default" in result.stderr
    assert [prompt.partition("\n")[0] for prompt in prompts(served)] == ["Be brief.", "Be kind."]
    first, second = (request.sampling for request in served.service.requests)
    assert (first.top_k, second.temperature) == (7, 0.25)
    assert second.top_k != 7


@pytest.mark.parametrize(("line", "words"), [("/set temperature 9", "not in the range"), ("/set color red", "top_k")])
def test_set_refuses_what_is_no_setting(served: Served, invoke: Invoke, line: str, words: str) -> None:
    result = invoke("run", "--chat", input=typed(f"{line}\n", "utf-8"))
    assert (result.exit_code, served.service.requests) == (2, [])
    assert words in result.stderr


def test_a_line_that_is_no_text_ends_a_conversation(served: Served, invoke: Invoke) -> None:
    served.service.text, served.service.once = "A net.", True
    result = invoke("run", "--chat", input=typed("What is a mesh?\nEine Küche?\n", "latin-1"))
    assert (result.exit_code, result.stdout) == (2, "A net.\n")
    assert result.stderr == "meshmoe: standard input: line 2 is not UTF-8 text: save the file as UTF-8\n"


def test_a_conversation_in_a_file(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    served.service.text, served.service.once = "A net.", True
    file = tmp_path / "talk.json"
    for message in ("What is a mesh?", "And a mess?"):
        assert invoke("run", "--conversation", str(file), message).exit_code == 0
    assert prompts(served)[1] == "User: What is a mesh?\nAssistant: A net.\nUser: And a mess?\nAssistant:"
    kept = json.loads(file.read_text())
    assert [message["role"] for message in kept] == ["user", "assistant"] * 2
    assert [path.name for path in tmp_path.iterdir() if path.name.startswith("talk")] == ["talk.json"]
    # Edited by hand, with another editor's encoding and line ends.
    kept[0]["content"] = "Größe?"
    file.write_bytes(json.dumps(kept, ensure_ascii=False, indent=1).replace("\n", "\r\n").encode("utf-16"))
    assert invoke("run", "--conversation", str(file), "Why?").exit_code == 0
    assert "User: Größe?\n" in prompts(served)[2]


def test_reasoning_is_shown_to_people_alone(tmp_path: Path, invoke: Invoke) -> None:
    with Served(ChattingService("<think>A net?</think>Yes."), tmp_path / "m.sock") as served:
        asked = ("run", "--chat", "Is it?", "--socket", str(served.path))
        assert invoke(*asked).stdout == "Yes.\n"
        answer = json.loads(invoke(*asked, "--json").stdout)
        assert (answer["text"], answer["reasoning"]) == ("Yes.", "A net?")
        terminal = Terminal(*asked)
        assert terminal.end() == 0
        plain = re.sub(rb"\x1b\[[0-9;]*[mK]", b"", terminal.shown)
        assert b"A net?\r\n\r\nYes.\r\n" in plain


def test_a_failed_answer_is_not_said(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    file = tmp_path / "talk.json"
    served.service.fail_after = (3, ExpertUnavailableError("expert 3/17 is gone"))
    assert invoke("run", "--conversation", str(file), "hello").exit_code == 1
    assert not file.exists()


def test_a_conversation_behind_a_link_that_nobody_else_reads(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    file, link = tmp_path / "kept" / "talk.json", tmp_path / "talk.json"
    file.parent.mkdir()
    file.touch(mode=0o600)
    link.symlink_to(file)
    assert invoke("run", "--conversation", str(link), "hello").exit_code == 0
    assert link.is_symlink()
    assert b"hello" in file.read_bytes()
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("content", ["{}", "hello", "[1]", '[{"role": "user"'])
def test_a_file_without_a_conversation_stays_as_it_is(
    served: Served, invoke: Invoke, tmp_path: Path, content: str
) -> None:
    file = tmp_path / "notes.txt"
    file.write_text(content)
    result = invoke("run", "--conversation", str(file), "hello")
    assert result.exit_code == 2
    assert f"--conversation {file}: it is not a JSON list of messages" in result.stderr
    assert file.read_text() == content


def test_a_prompt_is_needed_but_for_conversations(invoke: Invoke) -> None:
    result = invoke("run")
    assert (result.exit_code, result.stderr) == (2, "meshmoe: Missing argument 'PROMPT': see `meshmoe run --help`\n")


def test_standard_input_as_it_is(served: Served, invoke: Invoke) -> None:
    assert invoke("run", "-", "--max-tokens", "1", input="a line\nand one more\n").exit_code == 0
    assert tokenizer().decode(served.service.requests[0].prompt_ids) == "a line\nand one more\n"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_standard_input_from_windows(served: Served, invoke: Invoke, encoding: str) -> None:
    text = "Küche  \r\nand one more\r\n".encode(encoding)
    assert invoke("run", "-", "--max-tokens", "1", input=text).exit_code == 0
    assert tokenizer().decode(served.service.requests[0].prompt_ids) == "Küche  \nand one more\n"


def test_standard_input_that_is_no_text(served: Served, invoke: Invoke) -> None:
    result = invoke("run", "-", input=b"\x7fELF\0\0\0\0")
    assert result.exit_code == 2
    assert result.stderr.startswith("meshmoe: standard input is not plain text")


def test_standard_input_in_a_legacy_encoding(served: Served, invoke: Invoke, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LC_ALL", "de_DE.UTF-8")
    result = invoke("run", "-", "--max-tokens", "1", input="Küche".encode("cp1252"))
    assert "standard input: The encoding was guessed to be windows-1252" in result.stderr
    assert tokenizer().decode(served.service.requests[0].prompt_ids) == "Küche"


def test_an_ambiguous_file_needs_its_encoding(
    served: Served, invoke: Invoke, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LC_ALL", "de_DE.UTF-8")
    served.service.once = True
    (tmp_path / "a.csv").write_text("Иван;Москва", "cp1251")
    (tmp_path / "b.csv").write_text("Köln", "utf-8")
    files = ("--file", str(tmp_path / "a.csv"), "--file", str(tmp_path / "b.csv"))
    assert "as with --encoding windows-1251 or --encoding windows-1252" in invoke("run", *files, "Why?").stderr
    assert invoke("run", *files, "--encoding", "windows-1251", "Why?").exit_code == 0
    assert invoke("run", "--chat", input=typed(f"/attach {files[1]} --encoding cp1251\nWhy?\n")).exit_code == 0
    first, second = prompts(served)
    assert ("Иван;Москва" in first, "Köln" in first, "Иван;Москва" in second) == (True, True, True)


@pytest.mark.parametrize("flags", [(), ("--chat",)])
def test_json(served: Served, invoke: Invoke, flags: tuple[str, ...]) -> None:
    result = invoke("run", "hello", "--json", "--max-tokens", "5", *flags)
    assert result.exit_code == 0
    (line,) = result.stdout.splitlines()
    answer = json.loads(line)
    assert answer["text"] == text_of(5)
    assert answer["token_ids"] == tokenizer().encode(TEXT)[:5]
    assert answer["finish_reason"] == "length"
    assert answer["model"] == "edge-12m"
    assert set(answer["timings"]) == {
        "load_s",
        "images_s",
        "queue_s",
        "prefill_s",
        "decode_s",
        "remote_wait_s",
        "tokens_per_s",
        "total_s",
    }
    assert (answer["rounds_per_token"], answer["hit_ratio"], answer["sent_bytes"]) == (2.0, 0.75, 1000)
    assert answer["completion_tokens"] == 5


def test_the_nodes_errors_are_ours(served: Served, invoke: Invoke) -> None:
    served.service.not_ready = CapacityError("the mesh lacks 12 MiB")
    result = invoke("run", "hello")
    assert (result.exit_code, result.stderr) == (4, "meshmoe: the mesh lacks 12 MiB\n")
    served.service.not_ready = None
    result = invoke("run", "word " * 2000)
    assert result.exit_code == 2
    assert "maximum context length is 512" in result.stderr


def test_an_error_half_way(served: Served, invoke: Invoke) -> None:
    served.service.fail_after = (3, ExpertUnavailableError("expert 3/17 is gone"))
    result = invoke("run", "hello")
    assert result.exit_code == 1
    assert result.stderr == "meshmoe: expert 3/17 is gone\n"


def test_streams_and_is_interrupted_quietly(served: Served) -> None:
    served.service.stays_at = 20
    with start("run", "hello", "--max-tokens", "400") as process:
        assert process.stdout is not None
        first = process.stdout.read(3)
        assert text_of(4).startswith(first.decode())
        assert served.service.active == 1
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=30)
    assert (process.returncode, err.strip()) == (130, b"")
    served.wait_until(lambda: served.service.active == 0)


def test_a_closed_pipe_stops_it_quietly(served: Served) -> None:
    served.service.stays_at = 20
    with start("run", "hello", "--max-tokens", "450") as process:
        assert process.stdout is not None
        process.stdout.read(3)
        process.stdout.close()
        served.service.stays_at = None
        assert process.stderr is not None
        assert process.stderr.read() == b""
        assert process.wait(30) in (1, 141)
    served.wait_until(lambda: served.service.active == 0)


def test_the_node_dies_half_way(served: Served) -> None:
    served.service.stays_at = 20
    with start("run", "hello", "--max-tokens", "400") as process:
        assert process.stdout is not None
        process.stdout.read(3)
        assert served.stops_at_once()
        _, err = process.communicate(timeout=30)
    assert (process.returncode, err) == (1, b"meshmoe: this node is stopping\n")


def test_text_that_stdout_cannot_encode(served: Served) -> None:
    served.service.text = "größer als ∞"
    with start("run", "x", "--max-tokens", "4", env={"PYTHONIOENCODING": "ascii"}) as process:
        out, err = process.communicate(timeout=30)
    assert (process.returncode, err) == (0, b"")
    assert b"?" in out


@pytest.mark.slow
def test_a_terminal_gets_no_control_characters_and_a_summary(served: Served) -> None:
    served.service.text = "a\x1b]0;title\x07b "
    count = len(tokenizer().encode(served.service.text))
    with start("run", "x", "--max-tokens", str(count)) as piped:
        assert b"\x1b]0" in piped.communicate(timeout=30)[0]
    terminal = Terminal("run", "x", "--max-tokens", str(count))
    assert terminal.end() == 0
    assert b"\x1b]0;" not in terminal.shown
    assert "a\N{REPLACEMENT CHARACTER}]0;title".encode() in terminal.shown
    assert b"round trips per token" in terminal.shown


@pytest.mark.slow
def test_a_terminal_shows_how_far_the_prompt_is(served: Served) -> None:
    served.service.reads, served.service.delay_s = (10, 2000), 0.05
    terminal = Terminal("run", "x", "--max-tokens", "4")
    assert terminal.end() == 0
    shown = terminal.shown.split(b"\r\x1b[K")
    assert shown[1:3] == [b"reading the prompt: 10 of 1 tokens", b"reading the prompt: 2,000 of 1 tokens"]
    assert shown[3].startswith(text_of(4).encode())


@pytest.mark.slow
def test_a_conversation_at_a_terminal(served: Served) -> None:
    served.service.delay_s = 0.02
    terminal = Terminal("run", "--chat")
    terminal.until(b"> ")
    terminal.type(b"hello\n")
    terminal.until(text_of(3).encode())
    terminal.type(b"\x03")
    terminal.until(b"stopped")
    terminal.until(b"> ")
    served.wait_until(lambda: served.service.active == 0)
    served.service.fail_after = (0, ExpertUnavailableError("expert 3/17 is gone"))
    terminal.type(b"again\n")
    terminal.until(b"expert 3/17 is gone")
    terminal.until(b"> ")
    served.service.fail_after, served.service.once, served.service.delay_s = None, True, 0.0
    terminal.type(b"\x03")
    terminal.until(b"> ")
    terminal.type(b"more\n")
    terminal.until(b"tokens/s")
    terminal.until(b"> ")
    terminal.type(b'"""/bye\n\n  indented"""\n')
    terminal.until(b"tokens/s")
    terminal.until(b"> ")
    terminal.type(b"\x04")
    assert terminal.end() == 0
    assert prompts(served)[2].startswith("User: hello\nAssistant: " + text_of(3).strip()), "what was stopped was said"
    assert prompts(served)[2].endswith("\nUser: more\nAssistant:")
    assert "again" not in prompts(served)[2]
    assert prompts(served)[3].endswith("\nUser: /bye\n\n  indented\nAssistant:")


@pytest.mark.slow
def test_pasted_text_and_unknown_slash_words_reach_the_model_unchanged(served: Served, tmp_path: Path) -> None:
    code = '    def f():\n\t"""Add one."""'
    docstring = '"""A module."""\n/bye\n'

    def pasted(text: str) -> str:
        return "\x1b[200~" + text.replace("\n", "\r") + "\x1b[201~"

    messages = {
        pasted(code): code,
        f'"""\r{pasted(code)}\r"""': code,
        pasted(docstring): docstring,
        "one\x1b\rtwo": "one\ntwo",
        "/no_think Why?": "/no_think Why?",
    }
    terminal = Terminal("run", "--max-tokens", "1", "--conversation", str(tmp_path / "talk.json"))
    terminal.until(b"> ")
    for keys in messages:
        terminal.type(f"{keys}\r".encode())
        terminal.until(b"tokens/s")
        terminal.until(b"> ")
    terminal.type(b"/bye\r")
    assert terminal.end() == 0
    assert [one["content"] for one in json.loads((tmp_path / "talk.json").read_text())[::2]] == [*messages.values()]


@pytest.mark.slow
def test_a_paste_is_one_message_even_if_the_terminal_does_not_mark_it(served: Served, tmp_path: Path) -> None:
    code = '\t"""A module."""\n\n/bye\n\tend'
    terminal = Terminal("run", "--max-tokens", "1", "--conversation", str(tmp_path / "talk.json"))
    terminal.until(b"> ")
    terminal.type(code.replace("\n", "\r").encode())
    terminal.until(b"end")
    terminal.type(b"\r")
    terminal.until(b"tokens/s")
    terminal.until(b"> ")
    terminal.type(b"typed\nahead\n/bye\n")
    assert terminal.end() == 0
    assert [one["content"] for one in json.loads((tmp_path / "talk.json").read_text())[::2]] == [code, "typed", "ahead"]


def test_surrogates_do_not_end_a_chat(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("TERM", "xterm")
    windows_emoji = "\ud83d\udc3a"
    latin_1 = b"caf\xe9".decode(errors="surrogateescape")
    editor = Mock(read=Mock(side_effect=[Typed(latin_1), Typed(f"a {windows_emoji}", is_quoted=True), EOFError]))
    monkeypatch.setattr(chat_input, "_Editor", lambda _: editor)
    assert list(chat_input.typed_inputs()) == [Typed("a \N{WOLF FACE}", is_quoted=True)]
    assert "set the terminal to UTF-8" in capsys.readouterr().err


def test_reasoning_can_be_turned_off(tmp_path: Path, invoke: Invoke) -> None:
    with Served(ChattingService("Yes."), tmp_path / "m.sock") as served:
        lines = "a\n/set think\nb\n/set nothink\nc\n/set reasoning default\nd\n"
        assert invoke("run", "--reasoning", "off", "--socket", str(served.path), input=typed(lines)).exit_code == 0
        sent = [served.service.tokenizer.decode(request.prompt_ids) for request in served.service.requests]
    assert [prompt.rstrip().endswith("</think>") for prompt in sent] == [True, False, True, False]


def test_a_full_context_is_reported_with_the_remedy(served: Served, invoke: Invoke) -> None:
    result = invoke("run", "--chat", input=typed("one\n" + "two " * 100))
    cut, refused = result.stderr.splitlines()
    assert cut == "The reply was cut off, because the context is full: /clear starts a new conversation."
    assert refused.endswith("or /clear starts a new conversation")
    assert "context is full" in invoke("run", "hello", "--max-tokens", "100000").stderr


def test_nodes_may_be_separated_by_commas(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    result = invoke("run", "hello", "--max-tokens", "2", "--node", f"{tmp_path / 'gone.sock'}, {served.path}")
    assert (result.exit_code, result.stdout) == (0, text_of(2) + "\n")
    for wrong in ("http://127.0.0.1:port", "127.0.0.1:99999", "http://", "ftp://127.0.0.1", "http://[::1", ","):
        assert invoke("run", "hello", "--node", wrong).exit_code == 2, wrong


def test_a_node_that_is_still_downloading_is_not_missing(invoke: Invoke, tmp_path: Path) -> None:
    socket = tmp_path / "later.sock"
    with starting_note(socket) as note:
        note("downloading a/b: 1 MiB of 2 MiB")
        for command in (["status"], ["run", "hello"]):
            assert (
                "still starting (downloading a/b: 1 MiB of 2 MiB)" in invoke(*command, "--socket", str(socket)).stderr
            )
        (path,) = tmp_path.glob("later.sock*")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"started_s": 1.0}))  # of a killed process
        assert "start one with `meshmoe join" in invoke("status", "--socket", str(socket)).stderr
    assert not path.exists()


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [(), ("EDGE-12m:latest",)])
def test_a_terminal_chats_without_a_prompt_or_with_a_models_name(served: Served, arguments: tuple[str, ...]) -> None:
    terminal = Terminal("run", *arguments, "--max-tokens", "2")
    terminal.until(b"Chatting with edge-12m")
    terminal.until(b"> ")
    terminal.type(b"hello\n")
    terminal.until(b"tokens/s")
    terminal.until(b"> ")
    terminal.type(b"\x04")
    assert terminal.end() == 0
    assert prompts(served) == ["User: hello\nAssistant:"]


def test_a_script_still_completes_a_models_name(served: Served, invoke: Invoke) -> None:
    result = invoke("run", "edge-12m", "--max-tokens", "2")
    assert (result.stdout, result.stderr, prompts(served)) == (text_of(2) + "\n", "", ["edge-12m"])


def test_only_a_terminal_gets_the_hint_about_chat(tmp_path: Path, invoke: Invoke) -> None:
    arguments = "run", "What is it?", "--max-tokens", "2", "--socket", str(tmp_path / "m.sock")
    with Served(ChattingService("A net."), tmp_path / "m.sock") as served:
        assert invoke(*arguments).stderr == ""
        terminal = Terminal(*arguments)
        assert terminal.end() == 0
        assert b"add --chat" in terminal.shown
        first, second = served.service.requests
        assert first.prompt_ids == second.prompt_ids


@pytest.mark.slow
def test_what_is_piped_beside_a_prompt_comes_before_it(served: Served, tmp_path: Path) -> None:
    (tmp_path / "lines").write_text("1\n2\n")
    with (tmp_path / "lines").open() as lines:
        assert start("run", "--chat", "Add.", "--max-tokens", "1", stdin=lines).wait(60) == 0
    for flags, text in ((["--chat"], b"A diff\n"), ([], b"Once "), (["--chat"], b"")):
        process = start("run", "Say", "--max-tokens", "1", *flags, stdin=subprocess.PIPE)
        assert process.communicate(text, timeout=60)[1] == b""
    asked = ["User: 1\n2\n\nAdd.", "User: A diff\n\nSay", "Once Say", "User: Say"]
    assert [prompt.removesuffix("\nAssistant:") for prompt in prompts(served)] == asked


@pytest.mark.slow
def test_a_pipe_into_which_nobody_writes(served: Served, tmp_path: Path) -> None:
    process = start("run", "Say", "--max-tokens", "1", stdin=subprocess.PIPE)
    assert process.wait(60) == 0
    assert process.stderr is not None
    assert b"nothing arrived on standard input" in process.stderr.read()
    # A shell's loop over the lines of a file: the rest of them is not for this program.
    (tmp_path / "lines").write_text("1\n2\n")
    with (tmp_path / "lines").open("rb", buffering=0) as lines:
        lines.read(2)
        assert start("run", "Say", "--max-tokens", "1", stdin=lines).wait(60) == 0
        assert lines.read() == b"2\n"
    assert prompts(served) == ["Say", "Say"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "asked"),
    [
        ("printf '1\\n2\\n' | while read n; do %s run $n --max-tokens 1; done", ["1", "2"]),
        ("printf 'once\\n' | while read word; do %s run $word --max-tokens 1; done", ["once"]),
        ("printf '1\\n' | { %s run Say --max-tokens 1; }", ["1\nSay"]),
    ],
)
def test_lines_of_a_shells_loop_over_a_pipe(served: Served, script: str, asked: list[str]) -> None:
    subprocess.run(["sh", "-c", script % f"{sys.executable} -m meshmoe"], timeout=120, check=True)
    assert prompts(served) == asked


def test_the_package_is_the_command(served: Served) -> None:
    command = [sys.executable, "-m", "meshmoe", "run", "hello", "--max-tokens", "5"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == text_of(5) + "\n"


def test_paths_that_no_shell_has_seen(served: Served, invoke: Invoke, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(served.path.parent))
    monkeypatch.delenv("MESHMOE_SOCKET")
    for home in ("~", "$HOME", "${HOME}"):
        assert invoke("run", "hello", "--max-tokens", "1", f"--socket={home}/m.sock").exit_code == 0


@pytest.mark.slow
def test_files_and_piped_documents_go_with_the_prompt(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    pdf = pdf_of(text_at(50, 700, "Sales") + "q 99 0 0 99 50 500 cm /I Do Q")
    (tmp_path / "a.pdf").write_bytes(pdf)
    (tmp_path / "b.txt").write_text("Costs\n")
    served.service.context_tokens = 4096
    result = invoke("run", "--file", str(tmp_path / "a.pdf"), "--file", str(tmp_path / "b.txt"), "Why?")
    assert "a.pdf: An image or drawing has been left out." in result.stderr
    assert prompts(served)[-1].startswith("User: File: a.pdf\n```\nSales")
    assert "left out.]\n```\n\nFile: b.txt\n```\nCosts\n```\n\nWhy?" in prompts(served)[-1]
    with (tmp_path / "a.pdf").open("rb") as file:
        start("run", "And why?", stdin=file).communicate()
    assert prompts(served)[-1].startswith("User: File: standard input\n```\nSales")
    assert "standard input has no text, and may be a scan" in invoke("run", "-", input=scan()).stderr


@pytest.mark.slow
def test_a_chat_sends_attached_files_with_the_next_message(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    file = tmp_path / "last year.txt"
    file.write_text("Sales")
    served.service.context_tokens = 4096
    for path in (str(file), f"'{file}' ", str(file).replace(" ", "\\ ") if os.sep == "/" else f'"{file}"'):
        result = invoke("run", "--chat", input=typed(f"/attach {path}\nWhy?\nAnd?\n"))
        assert "Attached last year.txt to your next message." in result.stderr
        assert prompts(served)[-1].startswith("User: File: last year.txt\n```\nSales\n```\n\nWhy?")
        assert prompts(served)[-1].count("Sales") == 1
    assert invoke("run", "--chat", input=typed(f"/attach {file}\n/clear\nWhy?\n")).exit_code == 0
    assert "Sales" not in prompts(served)[-1]
    assert "there is no such file" in invoke("run", "--chat", input=typed(f"/attach {tmp_path}\n")).stderr
    assert "write /attach FILE" in invoke("run", "--chat", input=typed("/attach\n")).stderr


def test_a_image_goes_with_the_prompt(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    file = tmp_path / "a.png"
    assert "cannot read it" in invoke("run", "--image", str(file), "What is it?").stderr
    file.write_bytes(b"x")
    assert "this model reads text" in invoke("run", "--image", str(file), "What is it?").stderr
    assert invoke("run", "--image", str(file)).exit_code == 2
