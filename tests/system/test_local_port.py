"""The loopback port that stands for the Unix socket on Windows. On other systems, these tests switch to it."""

import signal
import socket
import threading
import time
from contextlib import contextmanager

import httpx2
import pytest
import trio

import meshmoe
from meshmoe.api.http.listeners import listening_unix_socket
from meshmoe.cli.client import NodeClient
from meshmoe.client.transport import async_socket_transport, socket_transport
from meshmoe.core.errors import ConfigError, NoNodeError
from meshmoe.core.files import write_whole
from meshmoe.core.local_socket import LOOPBACK, TOKEN_BYTES, Handshake, LocalPort, find_port
from meshmoe.core.system import system
from tests.api.scripted import ScriptedService
from tests.api.serving import Served
from tests.system.permissions import share_with_everyone


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(system, "socket_path_bytes_max", None)
    return tmp_path / "Zoë's node.sock"


def ask_in_every_way(path):
    """Return functions that each fetch the status through another client."""

    async def asynchronous():
        async with meshmoe.connect_async(path) as mesh:
            return await mesh.status()

    def synchronous():
        with meshmoe.connect(path) as mesh:
            return mesh.status()

    return [lambda: NodeClient(path).get("/mesh/status"), synchronous, lambda: trio.run(asynchronous)]


def test_every_client_reaches_the_node_also_after_a_restart(path):
    with httpx2.Client(transport=socket_transport(path), base_url="http://node") as lasting:
        for _ in range(2):
            with Served(ScriptedService(), path):
                assert system.is_private(path)
                assert all(ask() for ask in ask_in_every_way(path))
                assert [lasting.get("/mesh/status").status_code for _ in range(2)] == [200, 200]
            assert not path.exists()


def test_the_port_has_the_rights_of_the_socket(path):
    async def status(**options):
        async with httpx2.AsyncClient(**options) as client:
            return (await client.get("/mesh/own-token")).status_code

    with Served(ScriptedService(), path, (LOOPBACK, 0)) as served:
        local = trio.run(lambda: status(transport=async_socket_transport(path), base_url="http://node"))
        public = trio.run(lambda: status(base_url=f"http://{LOOPBACK}:{served.addresses.http[1]}", trust_env=False))
    assert (local, public) == (200, 403)


@pytest.mark.parametrize("echoes", [False, True])
def test_a_client_without_the_key_gets_no_response(path, echoes):
    with Served(ScriptedService(), path), socket.create_connection((LOOPBACK, find_port(path).port), 60) as client:
        client.sendall(bytes(TOKEN_BYTES))
        reader = client.makefile("rb")
        message = reader.read(2 * TOKEN_BYTES)
        client.sendall(message[:TOKEN_BYTES] if echoes else b"GET /mesh/status HTTP/1.0\r\n\r\n".ljust(TOKEN_BYTES))
        assert reader.read() == b""
        reader.close()


@contextmanager
def other_program(path):
    """Listen on the port of a node that has died. Yields what each connection sent."""
    received = []
    with socket.create_server((LOOPBACK, 0)) as listener:
        write_whole(path, LocalPort(listener.getsockname()[1], 1, b"k" * TOKEN_BYTES).encode(), 0o600)

        def serve():
            with listener.accept()[0] as connection, connection.makefile("rb") as reader:
                connection.sendall(bytes(2 * TOKEN_BYTES))
                received.append(reader.read())

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield received
        thread.join(60)


@pytest.mark.parametrize("way", range(3))
def test_another_program_on_the_port_receives_only_a_random_challenge(path, way):
    with other_program(path) as received, pytest.raises(NoNodeError, match="no node answers"):
        ask_in_every_way(path)[way]()
    assert list(map(len, received)) == [TOKEN_BYTES]


def test_a_file_that_others_can_access_is_not_trusted(path):
    with listening_unix_socket(path):
        share_with_everyone(path)
        with pytest.raises(NoNodeError, match="belongs to another user"):
            NodeClient(path).get("/health")


def test_the_file_is_taken_from_a_dead_node_only(path):
    write_whole(path, LocalPort(1, 1, bytes(TOKEN_BYTES)).encode(), 0o600)
    with listening_unix_socket(path) as listener:
        with pytest.raises(ConfigError, match=r"in use by a running node \(pid \d+\)"), listening_unix_socket(path):
            pass
        assert find_port(path).port == listener.getsockname()[1]
    path.write_bytes(b"notes")
    with pytest.raises(ConfigError, match="exists and is not a socket"), listening_unix_socket(path):
        pass
    assert path.read_bytes() == b"notes"


@pytest.mark.parametrize("client", ["command", "python"])
def test_ctrl_c_interrupts_a_client_that_waits_and_so_does_its_timeout(path, client, monkeypatch):
    """The signal arrives on another thread, as on Windows, so it does not interrupt a system call."""
    monkeypatch.setattr("meshmoe.cli.client.STATUS_S_MAX", 0.2)
    key, connections, threads = bytes(TOKEN_BYTES), [], []

    def stay_silent(interrupts):
        connection, handshake = listener.accept()[0], Handshake(key)
        connections.append(connection)
        connection.sendall(handshake.answer_client(connection.recv(TOKEN_BYTES)))
        received = b""
        while b"\r\n\r\n" not in received and (more := connection.recv(4096)):
            received += more
        if interrupts:
            time.sleep(0.2)
            signal.raise_signal(signal.SIGINT)

    def ask(*, forever):
        threads.append(threading.Thread(target=stay_silent, args=[forever]))
        threads[-1].start()
        if client == "python":
            timeout = httpx2.Timeout(60, read=None if forever else 0.2)  # The handshake must not time out.
            with httpx2.Client(transport=socket_transport(path), timeout=timeout) as http:
                http.get("http://node/")
        elif forever:
            list(NodeClient(path).post_events("/", None))
        else:
            NodeClient(path).get("/")

    with socket.create_server((LOOPBACK, 0)) as listener:
        write_whole(path, LocalPort(listener.getsockname()[1], 1, key).encode(), 0o600)
        with pytest.raises(KeyboardInterrupt):
            ask(forever=True)
        with pytest.raises((NoNodeError, httpx2.ReadTimeout), match=r"does not answer|timed out"):
            ask(forever=False)
    for thread, connection in zip(threads, connections, strict=True):
        thread.join()  # On a busy machine it may still be reading.
        connection.close()
