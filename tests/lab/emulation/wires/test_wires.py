"""Real packets between real namespaces; without root it says that it is skipped."""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.lab.emulation.wires import forwarding, namespaces
from meshmoe.lab.emulation.wires import wires as wires_module
from meshmoe.lab.emulation.wires.namespaces import exec_prefix, inside, require_namespaces
from meshmoe.lab.emulation.wires.wires import WiresError, open_wires, round_trip_s, round_trips
from meshmoe.planning.topology import parse_topology
from tests.namespaces import skip_without_namespaces

TOPOLOGY = """
[nodes.left]
[nodes.right]
[nodes.alone]

[[links]]
between = ["left", "right"]
rtt = "10ms"
rate = "80Mbit/s"
"""


@pytest.fixture(scope="module")
def able():
    skip_without_namespaces()


def present():
    return {path.name for path in namespaces.DIRECTORY.iterdir()}


def transfer_s(wires, size_bytes):
    """How long it takes until all of it has come out at the other end."""
    with inside(wires.namespace("right")):
        listener = socket.create_server((wires.host("right"), 0))
    with inside(wires.namespace("left")):
        sender = socket.socket()
    sender.connect(listener.getsockname())
    receiver, _ = listener.accept()
    with listener, sender, receiver:
        began_s = time.perf_counter()
        thread = threading.Thread(target=sender.sendall, args=(bytes(size_bytes),))
        thread.start()
        got = 0
        while got < size_bytes:
            got += len(receiver.recv(1 << 20))
        thread.join()
        return time.perf_counter() - began_s


@pytest.mark.slow
def test_a_late_echo_shortens_no_later_round_trip(able, monkeypatch):
    echo = wires_module._echo

    def late_echo(answering):
        time.sleep(1.5 * wires_module._LOST_S)
        echo(answering)

    monkeypatch.setattr(wires_module, "_echo", late_echo)
    with open_wires(parse_topology(TOPOLOGY, "pair.toml")) as wires:
        assert round_trip_s(wires, "left", "right", times=5) > 0.010


def test_delay_rate_who_is_linked_and_that_all_is_gone_afterwards(able):
    topology = parse_topology(TOPOLOGY, "pair.toml")
    with open_wires(topology) as wires:
        assert {wires.namespace(name) for name in topology.nodes} <= present()
        # The upper limits catch wrong units, and leave room for a busy machine.
        assert 0.010 < round_trip_s(wires, "left", "right") < 1.0
        assert 0.4 < transfer_s(wires, 4_000_000) < 30  # 4 MB at 10 MB/s
        with inside(wires.namespace("alone")):
            stray = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with stray:
            stray.settimeout(0.2)
            stray.sendto(b"anybody?", (wires.host("left"), 9))
            with pytest.raises(TimeoutError):
                stray.recv(99)
        said = subprocess.run(
            [*exec_prefix(wires.namespace("left")), "ip", "addr"], capture_output=True, text=True, check=True
        ).stdout
        assert f"{wires.host('left')}/24" in said
        figures = wires.figures()
        assert figures.packets > 4_000_000 / 9_000
        assert 0 <= figures.late_p50_us < 1e6
        assert re.search(r"10 ms in the file, [\d.]+ measured", round_trips(wires, topology))
        owner = wires.owner
    assert not any(name.startswith(f"mmw{owner}-") for name in present())
    with pytest.raises(ProcessLookupError):
        os.kill(owner, 0)


@pytest.mark.slow
def test_nothing_is_left_where_the_starter_is_killed(able, tmp_path):
    program = f"""
import time
from meshmoe.planning.topology import parse_topology
from meshmoe.lab.emulation.wires.wires import open_wires
with open_wires(parse_topology({TOPOLOGY!r}, "pair.toml")) as wires:
    print(wires.owner, flush=True)
    time.sleep(60)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as starter:
        owner = int(starter.stdout.readline())
        assert f"mmw{owner}-0" in present()
        starter.send_signal(signal.SIGKILL)
    for _ in range(1200):
        if not any(name.startswith(f"mmw{owner}-") for name in present()):
            return
        time.sleep(0.05)
    pytest.fail("its namespaces are still there after 60 s")


def test_a_killed_forwarding_process_is_reported_and_leaves_nothing(able):
    with open_wires(parse_topology(TOPOLOGY, "pair.toml")) as wires:
        os.kill(wires.owner, signal.SIGKILL)
        while wires.namespace("left") in present():
            try:
                wires.figures()
            except WiresError as error:
                assert "has ended" in str(error)
                break
            time.sleep(0.01)
        assert wires.namespace("left") in present()
    assert not any(name.startswith(f"mmw{wires.owner}-") for name in present())


def test_why_they_could_not_be_made(able, tmp_path, monkeypatch):
    program = tmp_path / "python"
    program.write_text("#!/bin/sh\necho no such device >&2\n")
    program.chmod(0o700)
    monkeypatch.setattr(wires_module.sys, "executable", str(program))
    with (
        pytest.raises(WiresError, match="could not be made: no such device"),
        open_wires(parse_topology(TOPOLOGY, "pair.toml")),
    ):
        pass


@pytest.mark.parametrize(
    ("compiler", "said"),
    [
        ("false", "the C compiler failed: exit code 1"),
        ("sh -c 'while [ $1 != -o ]; do shift; done; echo half > $2' cc", "Delete that file; .* XDG_CACHE_HOME"),
    ],
)
def test_without_a_working_compiler_it_is_said_what_needs_one(compiler, said, tmp_path, monkeypatch):
    monkeypatch.setenv("CC", compiler)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(wires_module, "require_namespaces", lambda flag: None)
    monkeypatch.setattr(wires_module, "library", forwarding.library.__wrapped__)
    with (
        pytest.raises(ConfigError, match=f"^--links namespaces: .*{said}"),
        open_wires(parse_topology(TOPOLOGY, "pair.toml")),
    ):
        pass


def test_what_a_killed_process_left_is_removed_and_nothing_else(monkeypatch, tmp_path):
    with subprocess.Popen(["true"]) as done:
        done.wait()
    for name in (f"mmw{done.pid}-0", f"mmw{done.pid}-11", f"mmw{os.getpid()}-0", "mmw1x-0", "lab1"):
        (tmp_path / name).touch()
    calls = []
    monkeypatch.setattr(namespaces, "DIRECTORY", tmp_path)
    monkeypatch.setattr(namespaces, "ip", lambda *words, check: calls.append(words))
    assert namespaces.remove_leftovers() == [f"mmw{done.pid}-0", f"mmw{done.pid}-11"]
    assert calls == [("netns", "del", f"mmw{done.pid}-0"), ("netns", "del", f"mmw{done.pid}-11")]
    namespaces.remove_spaces(os.getpid())
    assert calls[2:] == [("netns", "del", f"mmw{os.getpid()}-0")]


def test_what_is_missing_is_said_in_one_line(monkeypatch):
    monkeypatch.setattr(namespaces.os, "geteuid", lambda: 1000)
    with pytest.raises(ConfigError, match="--links namespaces needs root"):
        require_namespaces("--links namespaces")
    monkeypatch.setattr(namespaces.os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ConfigError, match="needs the command `ip`"):
        require_namespaces("--links namespaces")
    monkeypatch.setattr(namespaces, "system", SimpleNamespace(name="macOS"))
    with pytest.raises(ConfigError, match="needs Linux"):
        require_namespaces("--links namespaces")
