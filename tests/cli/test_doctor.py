from __future__ import annotations

import json
import re
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import Result

from meshmoe import __version__
from meshmoe.cli import doctor
from meshmoe.cli.doctor import closed_ports, loses_large_packets
from meshmoe.core.errors import CapacityError, ExpertUnavailableError, NotReadyError
from meshmoe.core.files import forget_settings
from meshmoe.core.process.starting import starting_note
from meshmoe.library.history import KnownModel, ModelHistory
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.bundled import bundled_model_dir
from tests.api.scripted import ScriptedService
from tests.api.serving import Served
from tests.cli.conftest import start
from tests.library.histories import write_history


@pytest.fixture(autouse=True)
def _own_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "STATE"))
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    forget_settings()
    yield
    forget_settings()


def findings(result: Result) -> dict[str, dict[str, Any]]:
    return {finding["what"]: finding for finding in json.loads(result.stdout)}


def test_without_a_node(invoke: Callable[..., Result], tmp_path: Path) -> None:
    found = findings(invoke("doctor", "--no-ports", "--json", "--socket", str(tmp_path / "none.sock")))
    assert found["node"]["state"] == "note"
    assert "meshmoe join" in found["node"]["advice"]
    assert "torch" in found["software"]["text"]
    assert found["start"]["state"] == "ok"
    assert not (tmp_path / "STATE").exists()


@pytest.mark.parametrize("problem", [None, NotReadyError("it is loading"), ExpertUnavailableError("start cellar")])
@pytest.mark.parametrize("software", [__version__, "0.0.9"])
def test_it_fails_exactly_when_the_node_refuses_requests(served, invoke, monkeypatch, problem, software) -> None:
    served.service.not_ready = problem
    status = msgspec.structs.replace(served.service.status(), software=software)
    monkeypatch.setattr(served.service, "status", lambda: status)
    monkeypatch.setattr(doctor, "_MEMORY_BYTES_MIN", 1 << 60)
    result = invoke("doctor", "--no-ports", "--json")
    with served.client() as client:
        assert result.exit_code == (client.get("/health").status_code != 200) == (problem is not None)
    assert (f"is not serving: {problem}" if problem else "is degraded but serving") in findings(result)["node"]["text"]


def test_a_node_that_is_still_starting_fails(invoke, tmp_path: Path) -> None:
    with starting_note(tmp_path / "m.sock"):
        assert findings(invoke("doctor", "--no-ports", "--json"))["node"]["state"] == "fail"


def damage_key(root: Path, _port: int) -> str:
    (root / "state").mkdir()
    (root / "state/node.key").write_text("?")
    return ""


def block_state(root: Path, _port: int) -> str:
    (root / "state").write_text("a file")
    return ""


def lose_model(root: Path, _port: int) -> str:
    (root / "state").mkdir()
    known = KnownModel(ModelRef("ab" * 20, "m", "", 1, None, 1, 1, 1, 1), str(root / "gone"))
    write_history(root / "state", ModelHistory(models=(known,)))
    return ""


def damage_model(root: Path, _port: int) -> str:
    (root / "m.gguf").write_bytes(b"GGUF" + bytes(40))
    return f"model = '{root / 'm.gguf'}'"


OBSTACLES = {
    "key": damage_key,
    "state": block_state,
    "last-model": lose_model,
    "damaged-model": damage_model,
    "missing-model": lambda root, _: f"model = '{root / 'gone'}'",
    "port": lambda _, port: f"http = '127.0.0.1:{port}'",
    "contradiction": lambda *_: "trust-network = '127.0.0.0/8'",
}


@pytest.mark.parametrize("starts_too", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_it_fails_with_the_error_of_a_start(invoke, tmp_path: Path, obstacle: str, starts_too: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        line = OBSTACLES[obstacle](tmp_path, taken.getsockname()[1])
        (tmp_path / "settings.toml").write_text(f"state = '{tmp_path / 'state'}'\nlisten = '127.0.0.1:0'\n{line}")
        result = invoke("doctor", "--json")
        found = findings(result)["start"]
        assert (result.exit_code, found["state"]) == (1, "fail")
        if starts_too:
            with start("join") as process:
                _, error = process.communicate(timeout=300)
            assert process.returncode != 0
            assert obstacle == "state" or found["text"].partition(": ")[2] in " ".join(error.decode().split())


@pytest.mark.slow
def test_a_model_that_loads_passes_and_leaves_no_state(invoke, tmp_path: Path) -> None:
    (tmp_path / "settings.toml").write_text(f"model = '{bundled_model_dir()}'")
    result = invoke("doctor", "--no-ports", "--json")
    assert (result.exit_code, findings(result)["start"]["state"]) == (0, "ok")
    assert not (tmp_path / "STATE").exists()


def test_what_a_mesh_lacks_is_said(served: Served, invoke: Callable[..., Result]) -> None:
    served.service.not_ready = CapacityError("the mesh cannot hold the whole model")
    result = invoke("doctor", "--no-ports", "--json")
    found = findings(result)
    assert result.exit_code == 1
    assert found["node"]["state"] == "fail"
    assert "is not serving: the mesh cannot hold the whole model" in found["node"]["text"]
    assert found["b-with-a-longer-name"]["state"] == "note"
    assert "not answered" in found["b-with-a-longer-name"]["advice"]
    assert found["faults"]["text"] == "since the start: timeouts 2"


def test_version_skew_is_said(
    served: Served, service: ScriptedService, invoke: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = service.status()

    def skewed() -> Any:
        me, peer = plain.peers
        other = msgspec.structs.replace(peer, state="alive", software="0.0.9")
        return msgspec.structs.replace(plain, peers=[me, other], faults={"other_version": 3})

    monkeypatch.setattr(service, "status", skewed)
    found = findings(invoke("doctor", "--no-ports", "--json"))
    assert re.match("b-with-a-longer-name runs an older .*one version everywhere", found["warning"]["text"])
    assert "upgrade" in found["faults"]["text"]


def test_for_people(served: Served, invoke: Callable[..., Result]) -> None:
    lines = invoke("doctor", "--no-ports").stdout.splitlines()
    assert any(line.startswith("note  node: a, up ") for line in lines)


def test_a_full_disk_and_a_wrong_clock(
    invoke: Callable[..., Result], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(doctor, "DISK_BYTES_MIN", 1 << 60)
    monkeypatch.setattr(doctor.time, "gmtime", lambda: __import__("time").struct_time((1970, 1, 1, 0, 0, 5, 3, 1, 0)))
    found = findings(invoke("doctor", "--no-ports", "--json", "--socket", str(tmp_path / "none.sock")))
    assert "free some disk space" in found["state"]["advice"]
    assert (found["clock"]["state"], found["start"]["state"]) == ("note", "ok")


def test_ports_that_cannot_be_reached() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))  # It stays bound, so no other process can take the port.
        port = listener.getsockname()[1]
        assert closed_ports(f"127.0.0.1:{port}") == [port]
        listener.listen()
        assert closed_ports(f"127.0.0.1:{port}") == []


def test_large_packets_that_get_lost() -> None:
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        assert not loses_large_packets(address)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)  # the kernel confirms no more than it can keep
        assert loses_large_packets(address)
