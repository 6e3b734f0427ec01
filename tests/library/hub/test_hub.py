"""``meshmoe pull`` from a local server that speaks the hub's protocol."""

from __future__ import annotations

import json
import random
import select
import shutil
import signal
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx2
import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.hub.client import PatientClient, RangeReader
from meshmoe.model.checkpoint import Checkpoint
from tests.library.hub.hub_in_process import in_this_process
from tests.library.hub.hub_support import COMMIT, REPO, Hub, fetch, fetching, open_hub, wait_for_bytes

LARGE = "vocab.txt"


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("hub")
    make_tiny_checkpoint("qwen3_moe", directory, max_shard_bytes=200_000)
    (directory / "pytorch_model.bin").write_bytes(b"the same weights again" * 100)
    (directory / "README.md").write_text("words")
    (directory / LARGE).write_bytes(random.Random(1).randbytes(12 << 20))
    return directory


@pytest.fixture
def hub(repository: Path) -> Iterator[Hub]:
    with open_hub(repository) as made:
        yield made


class Socks(socketserver.BaseRequestHandler):
    """A SOCKS 5 proxy for one connection: no authentication, TCP to IPv4 addresses and names."""

    def handle(self) -> None:
        client: socket.socket = self.request
        client.recv(100)
        client.sendall(b"\x05\x00")
        asked = client.recv(300)
        host = socket.inet_ntoa(asked[4:8]) if asked[3] == 1 else asked[5:-2].decode()
        with socket.create_connection((host, int.from_bytes(asked[-2:], "big"))) as there:
            client.sendall(b"\x05\x00\x00\x01" + bytes(6))
            while True:
                readable, _, _ = select.select([client, there], [], [])
                for one, other in ((client, there), (there, client)):
                    if one in readable:
                        data = one.recv(65536)
                        if not data:
                            return
                        other.sendall(data)


@contextmanager
def through(
    proxy: type[socketserver.BaseRequestHandler], scheme: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    """Have the environment name this proxy."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), proxy) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://127.0.0.1:{server.server_address[1]}")
        yield
        server.shutdown()


@pytest.mark.parametrize("scheme", ["socks", "socks5h"])
@pytest.mark.slow
def test_the_hub_is_reached_through_a_proxy(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    hub.url = hub.url.replace("127.0.0.1", "localhost")
    with through(Socks, scheme, monkeypatch):
        done = fetch(hub, tmp_path / "model")
    assert done.returncode == 0, done.stderr
    assert hub.asked


class Web(socketserver.BaseRequestHandler):
    """Something else than a SOCKS proxy."""

    def handle(self) -> None:
        self.request.recv(100)
        self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheme", "told"),
    [
        ("gopher", "the environment names a proxy that cannot be used"),
        ("socks5", "the proxy in $HTTPS_PROXY or $ALL_PROXY has failed"),
    ],
)
def test_a_proxy_that_is_none(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str, told: str
) -> None:
    with through(Web, scheme, monkeypatch):
        done = fetch(hub, tmp_path / "model")
    assert done.returncode in (2, 3)
    assert told in done.stderr
    assert not hub.asked


def weights(directory: Path) -> list[Path]:
    return sorted(directory.glob("*.safetensors"))


def test_fetches_what_a_node_uses_and_nothing_else(hub: Hub, tmp_path: Path) -> None:
    target = tmp_path / "model"
    done = fetch(hub, target)
    assert done.returncode == 0, done.stderr
    assert done.stdout == f"meshmoe join --model {target}\n"
    assert "of other files left out" in done.stderr
    for file in weights(hub.directory):
        assert (target / file.name).read_bytes() == file.read_bytes()
    assert not (target / "pytorch_model.bin").exists()
    ours, theirs = Checkpoint.open(target), Checkpoint.open(hub.directory)
    assert ours.manifest().model_digest == theirs.manifest().model_digest


@pytest.mark.slow
def test_goes_on_where_it_was_killed(hub: Hub, tmp_path: Path) -> None:
    target = tmp_path / "model"
    hub.stall_after_bytes = 11 << 20
    process = fetching(hub, target)
    assert hub.stalled.wait(100)
    wait_for_bytes(target, f".{LARGE}.*.part")
    wait_for_bytes(target, "tokenizer.json")
    process.send_signal(signal.SIGKILL)
    process.wait()
    hub.stall_after_bytes = None
    hub.released.set()
    (begun,) = target.glob(f".{LARGE}.*.part")
    there = begun.stat().st_size
    assert there
    always = {"config.json", "model.safetensors.index.json"}  # small, and looked at before anything else
    finished = {file.name for file in target.iterdir() if file.is_file()} - always
    before = len(hub.asked)
    assert fetch(hub, target).returncode == 0
    asked = [(path.rsplit("/", 1)[-1], span) for method, path, span in hub.asked[before:] if method == "GET"]
    assert [span for name, span in asked if name == LARGE] == [
        f"bytes={there}-{(12 << 20) - 1}"
    ]  # no byte a second time
    assert finished
    assert not finished & {name for name, _ in asked}
    for file in [target / LARGE, *weights(target)]:
        assert file.read_bytes() == (hub.directory / file.name).read_bytes()


def test_a_damaged_file_is_not_kept(hub: Hub, tmp_path: Path) -> None:
    target = tmp_path / "model"
    hub.damaged = LARGE
    done = fetch(hub, target)
    assert done.returncode == 3
    assert f"{LARGE} arrived damaged" in done.stderr
    assert not [file for file in target.iterdir() if LARGE in file.name]


def test_a_model_that_cannot_be_served_is_refused_before_its_weights(hub: Hub, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    config = {"model_type": "mamba", "architectures": ["MambaForCausalLM"], "hidden_size": 16, "num_hidden_layers": 1}
    (other / "config.json").write_text(json.dumps(config))
    (other / "model.safetensors").write_bytes(b"x" * 1000)
    hub.directory = other
    done = fetch(hub, tmp_path / "model")
    assert done.returncode != 0
    assert "has neither experts nor feed-forward blocks" in done.stderr
    assert hub.gets("model.safetensors") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("org/none", "there is no model org/none on the hub"),
        ("not a name", "is not the name of a model"),
    ],
)
def test_errors_are_one_line(hub: Hub, tmp_path: Path, name: str, words: str) -> None:
    done = fetch(hub, tmp_path / "model", name)
    assert done.returncode != 0
    assert words in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1


@pytest.mark.slow
def test_a_hub_that_says_later_is_asked_later(hub: Hub, tmp_path: Path) -> None:
    hub.refusals = [(429, "1"), (503, "0"), (500, ""), (429, "Wed, 21 Oct 2015 07:28:00 GMT"), (502, "")]
    done = fetch(hub, tmp_path / "model", REPO, "--json")
    assert done.returncode == 0, done.stderr
    assert "the hub answered 429 Too Many Requests: retrying in 1 s" in done.stderr
    assert '{"activity": "retrying"' in done.stdout
    assert Checkpoint.open(tmp_path / "model").experts()


@pytest.mark.slow
def test_a_hub_that_says_tomorrow_is_not_waited_for(hub: Hub, tmp_path: Path) -> None:
    hub.refusals = [(429, "86400")]
    done = fetch(hub, tmp_path / "model")
    assert (done.returncode, done.stderr.count("\n")) == (3, 1)
    assert "the hub asks to come back in 1440 minutes: try again to resume the download" in done.stderr


@pytest.mark.slow
def test_a_repository_that_was_renamed(hub: Hub, tmp_path: Path) -> None:
    hub.former = "old/name"
    done = fetch(hub, tmp_path / "model", "old/name")
    assert done.returncode == 0, done.stderr
    assert f"old/name, now called {REPO}, at 0123456789ab" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "words"),
    [
        ("", "there is no model org/tiny-moe on the hub, or it is private: if so, set $HF_TOKEN"),
        ("hf_bad", "the hub denies this token access to org/tiny-moe: set $HF_TOKEN"),
        ("\ufeffhf_good", "is damaged: copy it again"),
        ("hf_good", ""),
    ],
)
def test_a_private_repository(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str, words: str) -> None:
    hub.private = True
    monkeypatch.setenv("HF_TOKEN", key)
    done = fetch(hub, tmp_path / "model")
    assert (done.returncode == 0) == (not words), done.stderr
    assert words in done.stderr


def test_a_proxy_that_lets_only_some_models_pass(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "")
    hub.refusals = [(403, "")]
    done = fetch(hub, tmp_path / "model")
    assert (done.returncode, done.stderr.count("\n")) == (3, 1)
    assert f"the hub, or a proxy, refuses {REPO} (later): if it is private, set $HF_TOKEN" in done.stderr


@pytest.mark.slow
def test_files_of_equal_size_but_another_revision_are_fetched_anew(hub: Hub, repository: Path, tmp_path: Path) -> None:
    target = tmp_path / "model"
    assert fetch(hub, target).returncode == 0
    hub.directory = Path(shutil.copytree(repository, tmp_path / "next"))
    changed = weights(hub.directory)[0]
    data = changed.read_bytes()
    changed.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    before = len(hub.asked)
    assert fetch(hub, target).returncode == 0
    assert (target / changed.name).read_bytes() == changed.read_bytes()
    asked = {path.rsplit("/", 1)[-1] for method, path, _ in hub.asked[before:] if method == "GET"}
    assert asked == {"tiny-moe", changed.name}


@pytest.mark.slow
def test_a_hub_that_lists_only_file_names(hub: Hub, repository: Path, tmp_path: Path) -> None:
    hub.lists_sizes = False
    target = tmp_path / "model"
    done = fetch(hub, target)
    assert done.returncode == 0, done.stderr
    assert "files, 13.2 MiB" in done.stderr
    assert len(hub.gets(LARGE)) == 1
    assert fetch(hub, target).returncode == 0
    assert len(hub.gets(LARGE)) == 1, "it is there"
    (target / ".origin").write_text(f"{REPO}@another commit, with files of equal sizes")
    assert fetch(hub, target).returncode == 0
    assert len(hub.gets(LARGE)) == 2


def test_a_hub_that_has_to_get_a_file_itself_is_given_more_time_with_each_try(
    hub: Hub, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts_s = []
    handle = httpx2.HTTPTransport.handle_request

    def time_out_twice(transport: httpx2.HTTPTransport, request: httpx2.Request) -> httpx2.Response:
        timeouts_s.append(request.extensions["timeout"]["read"])
        if len(timeouts_s) <= 2:
            raise httpx2.ReadTimeout("timed out", request=request)
        return handle(transport, request)

    monkeypatch.setattr(httpx2.HTTPTransport, "handle_request", time_out_twice)
    with PatientClient() as client:
        answer = client.get(f"{hub.url}/api/models/{REPO}", timeout=30)
    assert answer.json()["id"] == REPO
    assert timeouts_s == [30, 60, 120]


def test_a_hub_that_never_answers_is_given_up(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshmoe.library.hub.client.FIRST_BYTE_S_MAX", 0.3)
    hub.silent_s = [60.0, 60.0]
    with PatientClient() as client, pytest.raises(CheckpointError, match="has not answered"):
        client.get(f"{hub.url}/api/models/{REPO}", timeout=0.1)


@pytest.mark.parametrize("timeout_s", [1_500_000_000, None])
def test_any_timeout_of_the_hubs_library_connects_within_a_bound(hub: Hub, timeout_s: float | None) -> None:
    with PatientClient() as client:
        answer = client.get(f"{hub.url}/api/models/{REPO}", timeout=timeout_s)
    timeouts = answer.request.extensions["timeout"]
    assert (answer.status_code, timeouts["connect"], timeouts["read"]) == (200, 30, timeout_s or 30)


def test_no_answer_is_longer_than_what_hubs_send_at_once(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_this_process(hub, monkeypatch)
    monkeypatch.setattr("meshmoe.library.hub.client.RANGE_BYTES_MAX", 5 << 20)
    with (tmp_path / "file").open("ab") as out:
        RangeReader(REPO, COMMIT).append_to(out, LARGE, lambda _: None)
    assert (tmp_path / "file").read_bytes() == (hub.directory / LARGE).read_bytes()
    mib = 1 << 20
    assert hub.gets(LARGE) == [f"bytes={a * mib}-{b * mib - 1}" for a, b in ((0, 5), (5, 10), (10, 12))]


def test_a_server_without_ranges_supplies_the_rest(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    in_this_process(hub, monkeypatch)
    hub.knows_ranges = False
    (tmp_path / "file").write_bytes((hub.directory / LARGE).read_bytes()[:14])
    told: list[int] = []
    with (tmp_path / "file").open("ab") as out:
        RangeReader(REPO, COMMIT).append_to(out, LARGE, told.append)
    assert (tmp_path / "file").read_bytes() == (hub.directory / LARGE).read_bytes()
    assert sum(told) == (12 << 20) - 14
