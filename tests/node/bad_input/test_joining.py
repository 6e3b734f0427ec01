"""Nobody there, somebody else there, or a mesh that refuses: what a newcomer is told."""

from __future__ import annotations

import errno
import os
import re
import socket
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from meshmoe.core.errors import PeerError
from meshmoe.network import membership_driver, reachability
from meshmoe.network.transfers.transfer import UnitClient
from meshmoe.node import handshake
from tests.node.bad_input.support import BOUND_S, Fails, Mesh, Models, three_free_ports, word_for


def test_nothing_listens_there(fails: Fails) -> None:
    port = three_free_ports()
    line = fails("--peer", f"127.0.0.1:{port}", code=5)
    assert line == f"cannot join: nothing listens on 127.0.0.1:{port}: is `meshmoe join` running there?"


def test_every_address_is_announced(fails: Fails) -> None:
    first = three_free_ports()
    ports = first, first + 1
    line = fails("--peer", f"127.0.0.1:{ports[0]}", "--peer", f"127.0.0.1:{ports[1]}", code=5)
    assert all(f"127.0.0.1:{port}: " in line for port in ports)


@pytest.mark.parametrize(
    ("number", "words"),
    [(socket.EAI_NONAME, "there is no host named nobody.example"), (socket.EAI_AGAIN, "cannot be looked up now")],
)
def test_a_name_that_does_not_resolve(fails: Fails, monkeypatch: pytest.MonkeyPatch, number: int, words: str) -> None:
    real = socket.getaddrinfo

    def lookup(host: Any, *arguments: Any, **options: Any) -> Any:
        if host in ("nobody.example", b"nobody.example"):
            raise socket.gaierror(number, "told by the test")
        return real(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    line = fails("--peer", "nobody.example:7337", code=5)
    assert line.startswith("cannot join: nobody.example:7337: ")
    assert words in line


def test_a_name_that_cannot_be_one(fails: Fails) -> None:
    assert "'two..dots' cannot be a host name" in fails("--peer", "two..dots:7337", code=5)


def test_something_else_listens_there(fails: Fails, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "ANSWER_TIMEOUT_S", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        line = fails("--insecure", "--peer", f"127.0.0.1:{port}", code=5)
    assert line.startswith(f"cannot join: 127.0.0.1:{port} takes connections, but no node answered within 1 s: is it")


def test_a_silent_node_of_an_earlier_version_is_named(fails: Fails, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "ANSWER_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as other:
        line = fails("--peer", word_for(other.getsockname()[1], protocol=4), code=5)
    assert "speaks protocol version 4" in line
    assert line.endswith("upgrade meshmoe on 127.0.0.1")


def test_an_address_without_a_token(fails: Fails, mesh: Mesh) -> None:
    line = fails("--peer", mesh.address, code=5)
    assert line == (
        f"cannot join: {mesh.address}: an address alone does not let this node in: run `meshmoe token new` on a member "
        "and give the word that it prints with --peer"
    )


def test_the_port_of_another_lane(fails: Fails, mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "ANSWER_TIMEOUT_S", 1.0)
    network = mesh.nodes[0].network
    assert network is not None
    line = fails("--insecure", "--peer", f"127.0.0.1:{network.endpoints.data_port}", code=5)
    assert "is it the control port of a node" in line


def test_joining_itself(fails: Fails) -> None:
    port = three_free_ports()
    line = fails("--listen", f"127.0.0.1:{port}", "--peer", f"127.0.0.1:{port}", code=5)
    assert line == f"cannot join: 127.0.0.1:{port} is this node itself: give the address of another one"


def test_no_way_there(fails: Fails, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unreachable(*_: Any) -> None:
        raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))

    monkeypatch.setattr(trio, "open_tcp_stream", unreachable)
    line = fails("--peer", "192.0.2.1:7337", code=5)
    assert line.startswith("cannot join: no way to 192.0.2.1:7337 (No route to host): check the address")


def test_silence(fails: Fails, monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent(*_: Any) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(reachability, "CONNECT_TIMEOUT_S", 0.2)
    monkeypatch.setattr(trio, "open_tcp_stream", silent)
    line = fails("--peer", "192.0.2.1:7337", code=5)
    assert line.startswith("cannot join: no answer from 192.0.2.1:7337 within 0 s: check the address and the firewall")


def test_a_model_that_cannot_be_fetched(fails: Fails, mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lacks(*_: Any, **__: Any) -> None:
        raise PeerError("trunk could not be fetched from any peer: first does not have trunk")

    monkeypatch.setattr(UnitClient, "fetch", lacks)
    line = fails("--peer", mesh.word, code=5)
    assert line == (
        "cannot get the model of the mesh: trunk could not be fetched from any peer: first does not have trunk; "
        "start this node again to resume"
    )


def test_another_model(fails: Fails, models: Models, mesh: Mesh) -> None:
    line = fails("--model", models.other, "--peer", mesh.word, code=5)
    assert re.fullmatch(
        rf"{mesh.address} refused: this mesh serves .* \([0-9a-f]{{12}}\), you brought [0-9a-f]{{12}}: join without "
        r"--model to take the mesh's, which `meshmoe model use NAME` changes; or start a new mesh with "
        r"`meshmoe join --new-mesh`",
        line,
    )


@pytest.mark.parametrize(
    ("option", "value", "told"),
    [("--weights", "8bit", "8bit"), ("--kv-cache-type", "q8_0", "published --kv-cache-type q8_0")],
)
def test_what_the_mesh_does_not_round(
    option: str, value: str, told: str, fails: Fails, models: Models, mesh: Mesh
) -> None:
    line = fails("--model", models.good, "--peer", mesh.word, option, value, code=5)
    assert line.endswith(
        f"refused: this mesh computes with published weights, you with {told}: join with --weights published"
    )


@pytest.mark.parametrize("name", ["first", "second"])
def test_a_name_that_is_taken(
    fails: Fails, models: Models, mesh: Mesh, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership_driver, "ANSWER_S", BOUND_S)  # a late owner would lose its name
    line = fails("--model", models.good, "--peer", mesh.word, "--name", name, code=5)
    assert line == f"{mesh.address} refused: a node named {name} is in the mesh already: choose another with --name"
    deadline_s = time.monotonic() + BOUND_S
    while mesh.others_of_first()["second"] in ("joining", "suspect") and time.monotonic() < deadline_s:
        time.sleep(0.02)
    assert mesh.others_of_first()["second"] == "alive"


def test_a_mesh_of_the_supported_size(
    fails: Fails, models: Models, mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshake, "MESH_NODES_MAX", 2)
    line = fails("--model", models.good, "--peer", mesh.word, code=5)
    assert line == f"{mesh.address} refused: a mesh supports at most 2 nodes: run `meshmoe leave` on another one first"


def test_capacity_too_small_in_a_mesh(fails: Fails, models: Models, mesh: Mesh) -> None:
    line = fails("--peer", mesh.word, "--model", models.good, "--capacity", "1KiB", code=4)
    assert "is too small for one expert" in line


def test_a_state_directory_that_is_a_file(fails: Fails, mesh: Mesh, tmp_path: Path) -> None:
    (tmp_path / "notes").write_text("precious")
    line = fails("--peer", mesh.word, "--state", tmp_path / "notes", code=2)
    assert str(tmp_path / "notes") in line
    assert (tmp_path / "notes").read_text() == "precious"
