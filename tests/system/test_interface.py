"""What `meshmoe.core.system` promises on every system."""

import ctypes
import mmap
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
import psutil
import pytest

from meshmoe.core.files import write_whole
from meshmoe.core.system import InterfaceKind, system
from tests.system.permissions import share_with_everyone

ALL_BYTES = bytes(range(256)) + b"\r\n\x1a\n"
"""Text mode would change the line endings, and end the file at byte 26."""

on_windows = pytest.mark.skipif(system.name != "Windows", reason="it is about Windows")


@pytest.fixture
def place(tmp_path):
    directory = tmp_path / "Zoë 模型 (1)"
    directory.mkdir()
    return directory


@pytest.fixture
def opened():
    """Close descriptors after the test."""
    with ExitStack() as stack:

        def keep(descriptor):
            stack.callback(os.close, descriptor)
            return descriptor

        yield keep


def eventually(condition):
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def test_positional_reads_and_writes_keep_every_byte_on_any_thread(place, opened):
    descriptor, size = opened(system.open_to_write(place / "f")), len(ALL_BYTES) + 1
    pieces = [bytes([number]) + ALL_BYTES for number in range(64)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda at: system.write_at(descriptor, pieces[at], at * size), reversed(range(64))))
        assert list(pool.map(lambda at: system.read_at(descriptor, size, at * size), range(64))) == pieces
    system.sync(descriptor)
    assert (place / "f").read_bytes() == b"".join(pieces)
    assert system.read_at(descriptor, 10, 64 * size - 2) == b"\x1a\n"
    assert system.read_at(descriptor, 10, 64 * size) == b""


def test_a_sparse_file_may_be_larger_than_32_bits_can_count(place, opened):
    descriptor = opened(system.open_to_write(place / "f"))
    system.extend(descriptor, 5 << 30)
    system.write_at(descriptor, memoryview(bytearray(b"far")), (4 << 30) + 1)
    assert system.read_at(descriptor, 5, 4 << 30) == b"\0far\0"
    assert system.read_at(descriptor, 5, 0) == bytes(5)
    assert os.fstat(descriptor).st_size == 5 << 30
    system.remove(place / "f")


def test_a_missing_file_is_named(place):
    with pytest.raises(FileNotFoundError) as caught:
        system.open_to_read(place / "f")
    assert str(caught.value.filename) == str(place / "f")
    with pytest.raises(FileNotFoundError):
        system.replace(place / "f", place / "g")
    system.remove(place / "f")


@pytest.mark.parametrize("still_open", [False, True])
def test_a_mapped_file_can_be_replaced_and_removed(place, opened, still_open):
    def mapped(path):
        with os.fdopen(system.open_to_read(path), "rb") as file:
            if still_open:
                opened(os.dup(file.fileno()))
            return system.map_file(file.fileno())

    path = place / "weights"
    write_whole(path, b"first")
    with mapped(path) as first:
        write_whole(path, b"second")
        with mapped(path) as second:
            system.remove(path)
            assert not path.exists()
            write_whole(path, b"third")
            assert (first[:], second[:], path.read_bytes()) == (b"first", b"second", b"third")


def test_a_file_can_be_renamed_while_it_is_written(place, opened):
    descriptor = opened(system.open_to_write(place / "f.part"))
    system.replace(place / "f.part", place / "f")
    system.write_at(descriptor, b"late", 0)
    assert os.fstat(descriptor).st_size == (place / "f").stat().st_size == 4


def test_an_update_waits_for_a_program_that_reads_the_file_briefly(place):
    write_whole(place / "f", b"old")
    scanner = (place / "f").open("rb")  # on Windows, this forbids renaming
    closing = threading.Timer(0.1, scanner.close)
    closing.start()
    write_whole(place / "f", b"new")
    closing.join()
    assert [path.read_bytes() for path in place.iterdir()] == [b"new"]


def test_discarded_memory_is_freed_and_can_be_used_again():
    size_bytes = 128 << 20
    buffer = np.ones(size_bytes, np.uint8)
    before_bytes = psutil.Process().memory_info().rss
    system.discard_memory(buffer.ctypes.data + 1, size_bytes - 2)
    if system.name != "Windows":  # These tests run under Wine, which has no working set of its own.
        assert before_bytes - psutil.Process().memory_info().rss > size_bytes // 2
    assert buffer[0] == buffer[-1] == 1
    buffer[:] = 2
    assert buffer.min() == 2


def test_writes_to_a_copied_mapping_stay_in_memory(place, opened):
    step = mmap.ALLOCATIONGRANULARITY
    (place / "f").write_bytes(bytes(step) + b"abc")
    with system.map_file(opened(system.open_to_read(place / "f")), 3, step, copy=True) as mapping:
        system.advise(mapping, "random")
        mapping[0] = ord("x")
        assert (mapping[:], (place / "f").read_bytes()[step:]) == (b"xbc", b"abc")


def test_released_pages_are_read_again(place, opened):
    content = os.urandom(1 << 20)
    (place / "f").write_bytes(content)
    with system.map_file(opened(system.open_to_read(place / "f"))) as mapping:
        assert mapping[:] == content
        system.advise(mapping, "dontneed")
        assert mapping[:] == content


def test_the_change_time_moves_when_the_modification_time_is_put_back(place):
    def write():
        with os.fdopen(system.open_to_write(place / "f"), "wb") as file:
            system.write_at(file.fileno(), b"x", 0)
        os.utime(place / "f", ns=(10**18, 10**18))
        assert (place / "f").stat().st_mtime_ns == 10**18
        return system.changed_ns(place / "f")

    before = write()
    eventually(lambda: write() > before)


@pytest.mark.parametrize("of_directory", [False, True])
def test_locks_exclude_each_other_unless_both_are_shared(place, of_directory):
    def descriptor():
        return system.open_to_lock(place) if of_directory else system.open_to_write(place / "f")

    first, second, third = descriptor(), descriptor(), descriptor()
    system.lock(first, shared=True)
    system.lock(second, shared=True, wait=False)
    with pytest.raises(BlockingIOError):
        system.lock(third, wait=False)
    os.close(first)
    threading.Timer(0.05, os.close, [second]).start()
    system.lock(third)
    assert of_directory or (place / "f").read_bytes() == b"", "a lock does not keep readers out"
    os.close(third)


def test_links_need_no_privilege(place):
    (place / "target").write_bytes(ALL_BYTES)
    system.link_file(place / "link", place / "target")
    assert (place / "link").samefile(place / "target")
    assert (place / "link").read_bytes() == ALL_BYTES
    pointer = place / system.file_name("model:Q4_K_M@main")
    for directory in (place.parent, place):
        system.write_pointer(pointer, directory)
        assert system.read_pointer(pointer) == directory.resolve()
    assert [system.read_pointer(path) for path in (place, place / "target", place / "none")] == [None] * 3
    with pytest.raises(FileExistsError):
        system.write_pointer(place / "target", place)


def test_secrets_are_private(place):
    system.make_private_directory(place / "a" / "state")
    system.make_private_directory(place / "a" / "state")
    write_whole(place / "key", b"secret", 0o600)
    assert system.is_private(place / "a" / "state")
    assert system.is_private(place / "key")
    assert system.restrict_to_owner(place / "key") is None
    (place / "open").touch()
    share_with_everyone(place / "open")
    assert not system.is_private(place / "open")
    assert system.restrict_to_owner(place / "open")
    assert system.is_private(place / "open")


def test_the_machine_is_described():
    assert 0 < system.memory().available_bytes <= system.memory().total_bytes
    assert 1 <= system.compute_cores() <= system.cores()
    assert system.cpu_flags() & {"ssse3", "asimd"}
    assert system.cpu_name() == system.cpu_name().strip()
    assert system.cpu_name() or "asimd" in system.cpu_flags()
    assert system.machine_id() == system.machine_id()
    assert system.descriptor_limit(100) == 100
    assert system.is_clock_synchronized() in (True, False, None)
    assert all(zone and "%" not in zone for zone in system.link_local_zones())
    before_s = system.uptime_s()
    time.sleep(0.05)
    assert system.uptime_s() - before_s >= 0.03


@on_windows
def test_windows_adapters_are_classified():
    adapters = {
        ("Wi-Fi", "3C-A9-F4-00-00-01"): InterfaceKind.NETWORK,
        ("vEthernet (External)", "3C-A9-F4-00-00-02"): InterfaceKind.NETWORK,
        ("Tailscale", ""): InterfaceKind.TUNNEL,
        ("vEthernet (WSL (Hyper-V firewall))", "00-15-5D-00-00-01"): InterfaceKind.INSIDE,
        ("Ethernet 2", "0A-00-27-00-00-05"): InterfaceKind.INSIDE,
        ("Loopback Pseudo-Interface 1", ""): None,
    }
    assert {key: system.interface_kind(key[0], [""], key[1]) for key in adapters} == adapters


def test_a_port_cannot_be_taken_from_a_listener():
    with socket.socket() as first, socket.socket() as second:
        system.prepare_listener(first)
        first.bind(("127.0.0.1", 0))
        first.listen()
        system.prepare_listener(second)
        with pytest.raises(OSError, match="rr"):
            second.bind(first.getsockname())


def test_a_closed_connection_is_distinguished_from_a_half_closed_one():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        server = listener.accept()[0]
        with server:
            client.shutdown(socket.SHUT_WR)
            assert server.recv(1) == b""
            assert system.send_now(server.fileno(), b"ping") == 4
            assert client.recv(4) == b"ping"
            assert not system.has_hung_up(server.fileno())
            client.close()
            system.send_now(server.fileno(), b"ping")
            eventually(lambda: system.has_hung_up(server.fileno()))


def test_pipes_are_watched():
    reading, writing = os.pipe()
    assert not system.wait_readable(reading, 0.02)
    assert system.wait_writable(writing, 0)
    assert not system.is_broken_pipe(writing)
    os.write(writing, b"x")
    assert system.wait_readable(reading, 60)
    os.close(reading)
    assert system.is_broken_pipe(writing)
    os.close(writing)


def python(code):
    return [sys.executable, "-c", f"import os, signal, sys, time; from meshmoe.core.system import system\n{code}"]


@pytest.mark.skipif(system.name == "macOS", reason="macOS cannot end a child with its parent")
def test_a_child_dies_with_its_parent():
    sleeper = [sys.executable, "-c", "import time; time.sleep(120)"]
    code = f"print(system.start_child({sleeper!r}, open(os.devnull, 'wb')).pid, flush=True); input()"
    with subprocess.Popen(python(code), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = psutil.Process(int(parent.stdout.readline()))
        parent.send_signal(system.kill_signal)

    def is_gone():
        try:
            return not child.is_running() or child.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(is_gone)


def test_a_program_restarts_with_its_arguments_and_streams(place):
    code = "print(ascii(sys.argv[1]), flush=True)\n"
    code += "if not os.path.exists(sys.argv[1]): os.mkdir(sys.argv[1]); system.restart()"
    done = subprocess.run([*python(code), str(place / "a b")], stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.stdout.splitlines() == [ascii(str(place / "a b"))] * 2


@on_windows
@pytest.mark.parametrize("event", ["console", "logoff"])
def test_the_end_of_a_session_raises_one_stop_signal_and_waits(event, monkeypatch):
    import trio

    from meshmoe.core.system import win32, windows, windows_session

    def close_console():
        watcher._on_console_event(win32.CTRL_CLOSE_EVENT)

    def log_off():
        user32 = ctypes.WinDLL("user32")
        while not (window := user32.FindWindowW("STATIC", "meshmoe")):
            time.sleep(0.01)
        assert user32.SendMessageW(window, windows_session.WM_QUERYENDSESSION, 0, 0)
        user32.SendMessageW(window, windows_session.WM_ENDSESSION, 0, 0)  # another program has canceled it
        assert not watcher._ending.locked()
        user32.SendMessageW(window, windows_session.WM_ENDSESSION, 1, 0)

    async def main():
        with trio.open_signal_receiver(*system.stop_signals()) as signals, trio.fail_after(60):
            ending = threading.Thread(target=close_console if event == "console" else log_off, daemon=True)
            ending.start()
            assert await anext(signals) == signal.SIGTERM
            threading.Thread(target=close_console, daemon=True).start()
            with trio.move_on_after(0.3):
                pytest.fail(f"a second signal would stop a node at once: {await anext(signals)}")
            assert ending.is_alive(), "Windows ends the process when the handler returns"

    watcher = windows._session_watcher()
    monkeypatch.setattr(watcher, "_ending", threading.Lock())
    trio.run(main)


@on_windows
def test_windows_is_asked_to_stay_awake():
    from meshmoe.core.system import win32

    awake = win32.ES_CONTINUOUS | win32.ES_SYSTEM_REQUIRED
    with system.prevent_idle_sleep():
        assert win32.SetThreadExecutionState(awake) == awake  # it returns the previous state
    assert win32.SetThreadExecutionState(win32.ES_CONTINUOUS) == win32.ES_CONTINUOUS
    assert system.is_on_battery() in (False, True)


@pytest.fixture
def sessions(tmp_path, monkeypatch):
    """logind's directory of sessions, on a machine without a desktop."""
    if system.name == "Linux":
        monkeypatch.setattr("meshmoe.core.system.linux._SESSIONS", tmp_path)
    for name in ("XDG_CURRENT_DESKTOP", "WAYLAND_DISPLAY"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


@pytest.mark.skipif(system.name == "Windows", reason="it needs no other process")
def test_an_inhibitor_that_fails_is_reported_in_its_own_words(monkeypatch, sessions):
    monkeypatch.setattr(system, "_sleep_inhibitor", ("sh", "-c", "echo Access denied >&2; exit 1"))
    with system.prevent_idle_sleep() as check, pytest.raises(OSError, match="sh: Access denied"):
        for _ in range(3000):
            check()
            time.sleep(0.01)


@pytest.mark.skipif(system.name != "Linux", reason="it is about Linux")
def test_no_lock_is_held_that_would_keep_a_desktop_from_locking_its_screen(monkeypatch, sessions):
    monkeypatch.setattr(system, "_sleep_inhibitor", ("env",))
    (sessions / "1").write_text("UID=1000\nTYPE=tty\n")
    os.mkfifo(sessions / "1.ref")
    with system.prevent_idle_sleep() as check:
        check()
        (sessions / "2").write_text("UID=1000\nTYPE=wayland\n")
        with pytest.raises(OSError, match="from locking"):
            check()
    with pytest.raises(OSError, match="from locking"), system.prevent_idle_sleep():
        pass


@pytest.mark.skipif(system.name == "Windows", reason="it needs no other process")
def test_the_process_that_prevents_sleep_ends_with_the_block(monkeypatch, sessions):
    monkeypatch.setattr(system, "_sleep_inhibitor", ("env",))
    before = set(psutil.Process().children())
    with system.prevent_idle_sleep():
        (inhibitor,) = set(psutil.Process().children()) - before
        assert inhibitor.status() != psutil.STATUS_ZOMBIE
    assert not inhibitor.is_running()


@pytest.mark.skipif(system.name != "Linux", reason="it is about Linux")
def test_the_battery_of_a_mouse_is_not_the_machines(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.core.system.linux._POWER_SUPPLIES", tmp_path)
    for name, text in {"mouse/scope": "Device", "mouse/status": "Discharging", "BAT0/status": "Full"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert not system.is_on_battery()
    (tmp_path / "BAT0/status").write_text("Discharging\n")
    assert system.is_on_battery()


@on_windows
def test_a_console_interprets_escape_codes():
    code = (
        "import ctypes, msvcrt, os; from meshmoe.core.system import system, win32;"
        "console, mode = os.open('CONOUT$', os.O_RDWR), ctypes.c_uint32(); handle = msvcrt.get_osfhandle(console);"
        "win32.SetConsoleMode(handle, 3); print(system.enable_escape_codes(console), system.enable_escape_codes(1));"
        "win32.GetConsoleMode(handle, ctypes.byref(mode)); print(mode.value)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, creationflags=subprocess.CREATE_NO_WINDOW)
    assert done.stdout.split() == [b"True", b"False", b"7"], done.stderr
