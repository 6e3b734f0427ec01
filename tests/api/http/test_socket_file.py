from __future__ import annotations

import multiprocessing
import os
import socket
import stat
import tempfile
from pathlib import Path

import pytest
import trio

from meshmoe.api.http import listeners, server
from meshmoe.api.http.listeners import listening_unix_socket
from meshmoe.core import files
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import default_socket_path, prepare_directory
from tests.api.scripted import ScriptedService
from tests.api.serving import Served


def leave_stale(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))


def test_private_and_gone_afterwards(tmp_path: Path) -> None:
    path = tmp_path / "run" / "deep" / "m.sock"
    with listening_unix_socket(path):
        assert stat.S_IMODE(path.lstat().st_mode) == 0o600
        assert stat.S_IMODE(path.parent.lstat().st_mode) == 0o700
    assert not path.exists()
    assert list(path.parent.iterdir()) == []


def test_a_stale_file_is_replaced(tmp_path: Path) -> None:
    leave_stale(tmp_path / "m.sock")
    with Served(ScriptedService(), tmp_path / "m.sock") as served, served.client() as client:
        assert client.get("/health").status_code == 200


def test_in_use(tmp_path: Path) -> None:
    path = tmp_path / "m.sock"
    with Served(ScriptedService(), path) as served:
        with pytest.raises(ConfigError) as caught:
            Served(ScriptedService(), path).__enter__()
        expected = f"socket {path} is in use by a running node (pid {os.getpid()}): give another with --socket"
        assert str(caught.value) == expected
        with served.client() as client:
            assert client.get("/health").status_code == 200


def test_only_our_own_file_is_removed(tmp_path: Path) -> None:
    path = tmp_path / "m.sock"
    with listening_unix_socket(path):
        path.unlink()
        leave_stale(path)
        made = path.lstat().st_ino
    assert path.lstat().st_ino == made


def test_made_again_where_it_was_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With its directory, as when a user's last session ends."""
    monkeypatch.setattr(server, "SOCKET_CHECK_S", 0.02)
    path = tmp_path / "run" / "m.sock"

    def listens() -> bool:  # the file exists a moment before
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(path)) == 0

    def delete() -> None:
        path.unlink()
        path.parent.rmdir()

    with Served(ScriptedService(), path) as served:
        for _ in range(3):
            served.call(delete)  # From another thread, the server could recreate the file between the two steps.
            served.wait_until(listens)
            with served.client() as client:
                assert client.get("/health").status_code == 200
    assert not path.exists()


def test_already_removed(tmp_path: Path) -> None:
    path = tmp_path / "m.sock"
    with listening_unix_socket(path):
        path.unlink()


def test_the_directory_vanishes(tmp_path: Path) -> None:
    path = tmp_path / "d" / "m.sock"
    with listening_unix_socket(path):
        path.unlink()
        path.parent.rmdir()


def test_too_long(tmp_path: Path) -> None:
    path = tmp_path / ("x" * 100) / "m.sock"
    with pytest.raises(ConfigError, match=r"has 1\d\d bytes, a Unix socket allows 107"), listening_unix_socket(path):
        pass


def test_the_longest_path_works() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        path = Path(directory) / ("x" * (107 - len(directory) - 1))
        with listening_unix_socket(path):
            assert path.is_socket()
        with pytest.raises(ConfigError, match="108 bytes"), listening_unix_socket(path.with_name(path.name + "x")):
            pass


def test_not_a_socket(tmp_path: Path) -> None:
    path = tmp_path / "m.sock"
    path.write_text("precious")
    with pytest.raises(ConfigError, match="is not a socket"), listening_unix_socket(path):
        pass
    assert path.read_text() == "precious"


def test_the_parent_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot make the directory"), listening_unix_socket(tmp_path / "file" / "s"):
        pass


def test_a_busy_lock_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listeners, "LOCK_WAIT_S_MAX", 0.05)
    with (
        listeners._locked(tmp_path),
        pytest.raises(ConfigError, match=r"keeps .* locked"),
        listening_unix_socket(tmp_path / "m.sock"),
    ):
        pass


def _contend(path: Path, begin: object, results: object) -> None:
    begin.wait()  # type: ignore[attr-defined]
    try:
        with listening_unix_socket(path):
            results.put("mine")  # type: ignore[attr-defined]
            begin.wait()  # type: ignore[attr-defined]
    except ConfigError as error:
        results.put(str(error))  # type: ignore[attr-defined]
        begin.wait()  # type: ignore[attr-defined]


def test_of_nodes_that_start_together_one_wins(tmp_path: Path) -> None:
    path, count = tmp_path / "m.sock", 4
    leave_stale(path)
    spawn = multiprocessing.get_context("fork")
    begin, results = spawn.Barrier(count), spawn.Queue()
    children = [spawn.Process(target=_contend, args=(path, begin, results)) for _ in range(count)]
    for child in children:
        child.start()
    answers = sorted(results.get(timeout=10) for _ in children)
    for child in children:
        child.join(10)
    assert answers[0] == "mine"
    assert all("in use by a running node" in answer for answer in answers[1:])


def test_default_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESHMOE_SOCKET", raising=False)
    monkeypatch.setattr(files, "RUNTIME_DIRS", tmp_path / "run")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert default_socket_path() == tmp_path / "meshmoe" / "meshmoe.sock"
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "not-there"))
    fallback = Path(tempfile.gettempdir()) / f"meshmoe-{os.getuid()}" / "meshmoe.sock"
    assert default_socket_path() == fallback
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert default_socket_path() == fallback
    monkeypatch.setenv("MESHMOE_SOCKET", "/somewhere/s")
    assert default_socket_path() == Path("/somewhere/s")


@pytest.mark.parametrize("started_by_cron", [True, False])
def test_a_node_is_found_from_a_shell_with_another_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, started_by_cron: bool
) -> None:
    monkeypatch.delenv("MESHMOE_SOCKET", raising=False)
    monkeypatch.setattr(files, "RUNTIME_DIRS", tmp_path / "run")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    session = tmp_path / "run" / str(os.getuid())
    session.mkdir(parents=True)

    def path_for(cron: bool) -> Path:
        monkeypatch.setenv("XDG_RUNTIME_DIR", "" if cron else str(session))
        return default_socket_path()

    usual = path_for(not started_by_cron)
    with listening_unix_socket(path_for(started_by_cron)) as listener:
        path = Path(listener.getsockname())
        assert path_for(not started_by_cron) == path != usual
        path.parent.chmod(0o777)  # anybody could have put it there
        assert path_for(not started_by_cron) == usual


@pytest.mark.parametrize("trap", ["link", "open"])
def test_a_fallback_directory_of_somebody_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trap: str) -> None:
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    directory = tmp_path / f"meshmoe-{os.getuid()}"
    if trap == "link":
        (tmp_path / "elsewhere").mkdir(mode=0o700)
        directory.symlink_to(tmp_path / "elsewhere")
    else:
        directory.mkdir()
        directory.chmod(0o777)
    with pytest.raises(ConfigError, match="not a private directory"):
        prepare_directory(directory / "meshmoe.sock")


def test_a_stop_while_it_opens(tmp_path: Path) -> None:
    """The connections are out of a cancellation's reach, and waited for ever for a stop that nobody announced."""

    async def main(steps: int) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve_api, ScriptedService(), tmp_path / "m.sock")
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()

    for steps in range(8):
        trio.run(main, steps)
        assert not (tmp_path / "m.sock").exists()
