"""What `meshmoe join` does around a node."""

import gc
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, nullcontext, suppress
from types import SimpleNamespace

import pytest
import trio
import trio.lowlevel
from rich.console import Console

import meshmoe.api.http.server
import meshmoe.node.node
from meshmoe.cli import serve
from meshmoe.cli.logs import Log
from meshmoe.cli.starting.next_start import NextStart
from meshmoe.status.schema import LeaveProgress


@pytest.fixture
def unfrozen():
    gc.unfreeze()
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)
    gc.freeze()  # as the suite has it: a collection of everything would stall later tests for seconds


def test_what_was_imported_is_no_more_looked_through_for_garbage(monkeypatch, unfrozen, tmp_path):
    seen = []

    class Node:
        def __init__(self, settings, **_):
            self.settings, self.generation, self.ready = settings, 1, trio.Event()
            self.shared = SimpleNamespace(changes=0, until=lambda _: trio.Event().wait())
            self.worker = None
            self.shared.commands = SimpleNamespace(until_preparing=trio.sleep_forever)
            self.status = lambda: SimpleNamespace(model=None, transfers=[], coverage=None, phase="starting", peers=[])

        async def run(self):
            seen.append((gc.isenabled(), gc.get_freeze_count(), len(gc.get_objects())))
            assert gc.get_threshold()[2] >= 100, "full collections hold the loop up while experts load"

    async def serve_api(*args, task_status, **_):
        task_status.started(SimpleNamespace(http=None))
        await trio.sleep_forever()

    monkeypatch.setattr(serve, "reading_ahead", nullcontext)
    monkeypatch.setattr(meshmoe.node.node, "Node", Node)
    monkeypatch.setattr(meshmoe.api.http.server, "serve_api", serve_api)
    settings = SimpleNamespace(
        node="a",
        insecure=True,
        allow_sleep=True,
        state_dir=tmp_path,
        listen=("127.0.0.1", 0),
        peers=(),
        model=None,
        socket_path=None,
        http=None,
        api_key=None,
        cors_origins=(),
        trusted_networks=(),
        tls=None,
        links_file=None,
        device="cpu",
    )
    trio.run(serve._live_announced, settings, None, Log("json", verbose=False, node="a"), True, print, NextStart())
    ((enabled, lasting, looked_through),) = seen
    assert enabled
    assert lasting > 10 * looked_through


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_leaves_in_good_order_as_does_a_terminal_that_closes(number, tmp_path):
    async def main():
        gone = trio.Event()

        @asynccontextmanager
        async def leave():
            async def steps():
                gone.set()
                yield LeaveProgress(0, 0, "left")

            yield steps()

        async with trio.open_nursery() as nursery:
            ready = trio.Event()
            ready.set()
            settings = SimpleNamespace(links_file=None, socket_path=tmp_path / "m.sock")
            node = SimpleNamespace(ready=ready, settings=settings, is_stopping=False, leave=leave)
            nursery.start_soon(serve._handle_signals, node, Console(stderr=True), nursery)
            while signal.getsignal(number) is signal.SIG_DFL:
                await trio.lowlevel.checkpoint()
            os.kill(os.getpid(), number)
            with trio.fail_after(60):
                await gone.wait()
            nursery.cancel_scope.cancel()

    before = signal.signal(number, signal.SIG_DFL)
    try:
        trio.run(main)
    finally:
        signal.signal(number, before)


def test_ctrl_c_need_not_wait_for_an_import():
    async def main():
        await trio.lowlevel.checkpoint()
        with serve.interruptible():
            signal.raise_signal(signal.SIGINT)
            raise AssertionError("it went on")

    with pytest.raises(KeyboardInterrupt):
        trio.run(main, restrict_keyboard_interrupt_to_checkpoints=True)


def test_ctrl_c_stays_ignored_where_it_was():
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with serve.interruptible():
            signal.raise_signal(signal.SIGINT)
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGINT, before)


ASKING = """
import signal
import trio
from types import SimpleNamespace as Some
from rich.console import Console
from meshmoe.cli.failures import guarded
from meshmoe.cli.serve import find_peer

async def found():
    return Some(node="a", address="10.0.0.1:7337", model="m", needs_token=True)

signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored where the tests run in a shell's background
beacon = Some(find_mesh=found)
ask = lambda: find_peer(beacon, Console(), member=False)
code = guarded(lambda: trio.run(ask, restrict_keyboard_interrupt_to_checkpoints=True))
signal.signal(signal.SIGINT, signal.SIG_IGN)  # a repeated signal would kill a process that is slow to exit
raise SystemExit(code)
"""


def test_ctrl_c_instead_of_a_token():
    ours, theirs = os.openpty()
    process = subprocess.Popen([sys.executable, "-c", ASKING], stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    told = b""
    while b"  token:" not in told:
        told += os.read(ours, 1000)
    for _ in range(60):
        process.send_signal(signal.SIGINT)  # one that comes right before the terminal is read counts behind the answer
        with suppress(subprocess.TimeoutExpired):
            assert process.wait(1) == 130
            break
    assert process.poll() is not None
    os.close(ours)
