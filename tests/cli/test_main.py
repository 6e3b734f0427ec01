from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import click
import pytest
import torch
import trio
from click.testing import Result

import meshmoe.cli
from meshmoe import __version__
from meshmoe.cli import failures
from meshmoe.cli.main import cli
from meshmoe.cli.setup import manual_page
from meshmoe.core.errors import CapacityError, ConfigError
from tests.cli.conftest import start
from tests.variants import slow_except

type Invoke = Callable[..., Result]


def test_help_shows_how(invoke: Invoke) -> None:
    result = invoke("--help")
    assert result.exit_code == 0
    for words in ("meshmoe join --peer", "meshmoe run --chat", "status", "leave", "demo"):
        assert words in result.output
    assert "TODO" not in result.output
    everyday, _, rest = result.output.partition("For developers:")
    assert "  pull " in everyday
    assert "  chaos " in rest


@pytest.mark.parametrize("words", [(), ("run",), ("ls",), ("model", "use")])
def test_help_is_a_command_too(invoke: Invoke, words: tuple[str, ...]) -> None:
    result = invoke("help", *words)
    assert (result.exit_code, result.stdout) == (0, invoke(*words, "--help").stdout)


@pytest.mark.parametrize("command", ["run", "status", "leave"])
def test_every_command_has_help(invoke: Invoke, command: str) -> None:
    result = invoke(command, "--help")
    assert result.exit_code == 0
    assert "--socket" in result.output


def test_help_cites_no_file_of_the_checkout() -> None:
    assert not re.findall(r"\b(?:docs|tests|nodes|topology)\/\S*", manual_page(cli))


def test_version(invoke: Invoke) -> None:
    assert invoke("--version").output == f"meshmoe {__version__}\n"


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("frobnicate",), "No such command"),
        (("serve",), "`meshmoe join --http"),
        (("create", "mine"), "`meshmoe settings set`"),
        (("run",), "Missing argument"),
        (("run", "--model", "llama3.2", "Hello", "there"), "in quotes"),
        (("run", "x", "--temperature", "9"), "temperature"),
        (("run", "x", "--max-tokens", "none"), "max-tokens"),
        (("status", "--frob"), "--frob"),
    ],
)
def test_wrong_usage_is_one_line(invoke: Invoke, arguments: tuple[str, ...], words: str) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert result.stdout == ""
    (line,) = result.stderr.splitlines()
    assert line.startswith("meshmoe: ")
    assert words in line
    assert "--help`" in line


@pytest.mark.parametrize("command", [("run", "x"), ("status",), ("status", "--json"), ("leave",)])
@pytest.mark.parametrize("there", [False, True])
def test_no_node(invoke: Invoke, tmp_path: Path, command: tuple[str, ...], there: bool) -> None:
    path = tmp_path / "m.sock"
    if there:
        path.write_text("")
    result = invoke(*command, "--socket", str(path))
    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr == (
        f"meshmoe: no node answers at {path}: start one with `meshmoe join`, or name its socket with --socket\n"
    )


def test_a_socket_path_that_is_too_long(invoke: Invoke) -> None:
    result = invoke("status", "--socket", "/tmp/" + "x" * 200)
    assert result.exit_code == 2
    assert "a Unix socket allows 107" in result.stderr


def call_failing_with(error: BaseException) -> int:
    def call() -> None:
        raise error

    return failures.guarded(call)


def test_errors_are_one_line_with_their_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    assert call_failing_with(ConfigError("a flag\n is wrong")) == 2
    assert call_failing_with(CapacityError("too small")) == 4
    assert call_failing_with(click.ClickException("odd")) == 1
    assert capsys.readouterr().err == "meshmoe: a flag is wrong\nmeshmoe: too small\nmeshmoe: odd\n"


def test_a_machine_and_a_gpu_without_memory_say_what_to_do(capsys: pytest.CaptureFixture[str]) -> None:
    for error, who in ((MemoryError(), "this machine"), (torch.OutOfMemoryError("CUDA out of memory."), "the GPU")):
        assert call_failing_with(error) == 4
        said = capsys.readouterr().err
        assert said == f"meshmoe: {who} is out of memory: free some, or lower --capacity and --context\n"


def test_errors_out_of_nurseries(capsys: pytest.CaptureFixture[str]) -> None:
    async def fail() -> None:
        raise CapacityError("too small")

    async def main() -> None:
        async with trio.open_nursery() as outer, trio.open_nursery() as inner:
            outer.start_soon(trio.sleep_forever)
            inner.start_soon(fail)

    assert failures.guarded(lambda: trio.run(main)) == 4
    assert capsys.readouterr().err == "meshmoe: too small\n"


def test_interrupts_are_quiet(capsys: pytest.CaptureFixture[str]) -> None:
    assert call_failing_with(KeyboardInterrupt()) == 130
    assert call_failing_with(click.Abort()) == 130
    inner = BaseExceptionGroup("in a nursery", [KeyboardInterrupt(), ValueError("consequence")])
    assert call_failing_with(BaseExceptionGroup("in another", [inner])) == 130
    assert capsys.readouterr().err == ""


def test_an_interrupt_before_the_command_is_known_is_quiet(monkeypatch: pytest.MonkeyPatch) -> None:
    class Interrupted(ModuleType):
        def __getattr__(self, name: str) -> None:
            raise KeyboardInterrupt

    monkeypatch.setitem(sys.modules, "meshmoe.cli.main", Interrupted("main"))
    with pytest.raises(SystemExit) as ended:
        meshmoe.cli.start()
    assert ended.value.code == 130


def test_a_bug_is_one_line(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESHMOE_DEBUG", raising=False)
    assert call_failing_with(ZeroDivisionError("oh")) == 70
    expected = "meshmoe: internal error: ZeroDivisionError: oh (MESHMOE_DEBUG=1 shows where)\n"
    assert capsys.readouterr().err == expected
    monkeypatch.setenv("MESHMOE_DEBUG", "1")
    assert call_failing_with(ZeroDivisionError("oh")) == 70
    assert "Traceback" in capsys.readouterr().err


def test_a_closed_pipe_is_quiet() -> None:
    with start("--help") as process:
        assert process.stdout is not None
        process.stdout.close()
        assert process.stderr is not None
        assert process.stderr.read() == b""


HEAVY = ("torch", "transformers", "numpy")
if sys.version_info >= (3, 15):  # Earlier versions ignore `__lazy_modules__`.
    HEAVY += ("trio", "zmq", "httpx2", "starlette")


@pytest.mark.parametrize(
    "module",
    slow_except(
        ["main", "status", "node", "run", "client", "views.status_view", "join", "doctor", "model"],
        "main",
        "status",
        "run",
        "join",
    ),
)
def test_nothing_heavy_is_imported(module: str) -> None:
    code = f"import sys, meshmoe.cli.{module}; print([m for m in {HEAVY} if m in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "flags",
    [("--model", "/nowhere"), ("--capacity", "much"), ("--links", "/nowhere.toml")],
)
def test_join_names_a_wrong_flag_before_it_imports_torch(flags: tuple[str, ...], tmp_path: Path) -> None:
    code = f"import sys; from meshmoe.cli.main import cli; sys.argv[1:] = {['join', *flags]!r}\ntry: cli()\n"
    code += f"finally: print([m for m in ('torch', 'trio') if m in sys.modules and m in {HEAVY}])"
    environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode in (2, 3), done.stdout) == (True, "[]\n")
    assert flags[1] in done.stderr


@pytest.mark.slow
def test_join_begins_to_read_the_weights_before_it_imports_torch(tmp_path: Path) -> None:
    """An earlier import would leave the disk idle, and would bypass `meshmoe.model.quick_imports`."""
    words = ["join", "--no-discovery", "--listen", "127.0.0.1:0", "--socket", str(tmp_path / "s")]
    code = f"""
import os, sys
from meshmoe.cli import main, serve
def report(_):
    print([name for name in ("torch", "transformers") if name in sys.modules], flush=True)
    os._exit(0)
serve.reading_ahead = report
sys.argv[1:] = {words!r}
main.cli()
"""
    environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert done.stdout == "[]\n", done.stderr


@pytest.mark.parametrize("arguments", [("--help",), ("status",)])
def test_a_quick_command_runs_without_anything_heavy(arguments: tuple[str, ...]) -> None:
    code = f"import sys; from meshmoe.cli.main import cli; sys.argv[1:] = {list(arguments)!r}\ntry: cli()\n"
    code += f"finally: print([m for m in {HEAVY} if m in sys.modules])"
    environment = {**os.environ, "MESHMOE_SOCKET": "/nowhere/m.sock"}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines()[-1] == "[]"
    assert "Usage:" in done.stdout or "/nowhere/m.sock" in done.stderr


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs GNU OpenMP")
@pytest.mark.parametrize("setting", [{"OMP_PROC_BIND": "close"}, {"OMP_PLACES": "threads"}, {"GOMP_CPU_AFFINITY": "0"}])
def test_openmp_settings_do_not_pin_all_threads_to_one_core(setting: dict[str, str]) -> None:
    openmp = next(Path(torch.__file__).parent.glob("lib/libgomp*"), "libgomp.so.1")  # far quicker to load than torch
    code = f"import ctypes, os, meshmoe.cli.main; ctypes.CDLL({str(openmp)!r}); print(len(os.sched_getaffinity(0)))"
    environment = {name: value for name, value in os.environ.items() if "OMP_" not in name} | setting
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert int(done.stdout) == len(os.sched_getaffinity(0))


@pytest.mark.slow
def test_a_thread_that_still_computes_does_not_abort_the_exit() -> None:
    program = """
import atexit, sys, torch, trio
from meshmoe.cli import main

def encode():
    while True:
        torch.ones(64, 64) @ torch.ones(64, 64)

async def give_up():
    with trio.move_on_after(0.1):
        await trio.to_thread.run_sync(encode, abandon_on_cancel=True)

def command():
    trio.run(give_up)
    sys.exit(130)

atexit.register(print, "cleaned up")
main.cli = command
main.main()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout, done.stderr) == (130, "cleaned up\n", "")


_TORCH_THAT_ABORTS = """
import os, signal
try:
    signal.raise_signal(signal.SIGINT)
except KeyboardInterrupt:
    os.abort()
"""


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--model", "Org/Absent"]])
def test_ctrl_c_does_not_reach_the_import_of_torch(tmp_path: Path, flags: list[str]) -> None:
    (tmp_path / "torch.py").write_text(_TORCH_THAT_ABORTS)
    places = ["--state", str(tmp_path / "state"), "--socket", str(tmp_path / "m.sock"), "--listen", "127.0.0.1:0"]
    process = start("join", *places, *flags, env={"PYTHONPATH": str(tmp_path), "HF_HUB_OFFLINE": "1"})
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 130, errors
