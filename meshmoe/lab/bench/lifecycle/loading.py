"""``meshmoe bench start``: the time until a model's first token, when no server runs and when the model is unloaded."""

from __future__ import annotations

import os
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import httpx2
import psutil

from meshmoe.core.errors import MeshmoeError
from meshmoe.lab.bench.lifecycle.machine import START_S_MAX
from meshmoe.lab.bench.turns import Progress
from meshmoe.state.paths import model_name

FIRST = "first start"
STOPPED = "node stopped"
UNLOADED = "node running, model unloaded"
LLAMA_SERVER = "llama.cpp's server stopped"

_POLL_S = 0.05
_STOP_S_MAX = 60.0


class Cost(NamedTuple):
    """The seconds until the first token, and the server's CPU seconds meanwhile."""

    wall_s: float
    cpu_s: float


class _Server:
    """A process that answers HTTP requests on a Unix socket."""

    def __init__(self, process: subprocess.Popen[bytes], client: httpx2.Client, log: Path, model: str) -> None:
        self._process = process
        self._client = client
        self._log = log
        self._model = model

    def first_token(self, since: Cost) -> Cost:
        """Ask for one token until it comes, and return the cost after an earlier result of `now`."""
        body = {"model": self._model, "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1}
        for _ in self._polls():
            with suppress(httpx2.TransportError):
                response = self._client.post("/v1/chat/completions", json=body)
                if response.is_success:
                    break
                if response.status_code != httpx2.codes.SERVICE_UNAVAILABLE:
                    raise MeshmoeError(f"{self._model} did not answer: {response.text[:300]}")
        now = self.now()
        return Cost(now.wall_s - since.wall_s, now.cpu_s - since.cpu_s)

    def now(self) -> Cost:
        """Read the clock, and the process's CPU time so far."""
        times = psutil.Process(self._process.pid).cpu_times()
        return Cost(time.monotonic(), times.user + times.system)

    def unload(self) -> None:
        """Unload the model, and wait until that is done."""
        response = self._client.post("/api/generate", json={"model": self._model, "keep_alive": 0})
        if response.is_error:
            raise MeshmoeError(f"{self._model} was not unloaded: {response.text[:300]}")
        for _ in self._polls():
            loaded = self._client.get("/api/ps").json()["models"]
            if all(one["name"].removesuffix(":latest") != self._model for one in loaded):
                return

    def _polls(self) -> Iterator[None]:
        deadline_s = time.monotonic() + START_S_MAX
        while self._process.poll() is None and time.monotonic() < deadline_s:
            yield
            time.sleep(_POLL_S)
        lines = self._log.read_text(encoding="utf-8", errors="replace").splitlines()
        raise MeshmoeError(f"the server of {self._model} has ended or hangs: {' '.join(lines[-1:])[:300]}")


@contextmanager
def _serving(command: Sequence[str], home: Path, model: str) -> Iterator[tuple[_Server, Cost]]:
    """Run a server whose command ends with the flag for its socket. Yields it with the cost of its first token."""
    socket = home / "s.sock"
    socket.unlink(missing_ok=True)
    log = home / "log"
    environment = os.environ | {f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("STATE", "CACHE", "DATA")}
    environment |= {"HF_HOME": str(home / "hub"), "MESHMOE_SETTINGS": os.devnull}
    environment["CUDA_CACHE_PATH"] = str(home / "cuda")  # NVRTC keeps what it has compiled in the driver's cache
    transport = httpx2.HTTPTransport(uds=str(socket))
    with (
        log.open("wb") as output,
        httpx2.Client(transport=transport, base_url="http://localhost", timeout=START_S_MAX) as client,
    ):
        began = Cost(time.monotonic(), 0.0)
        process = subprocess.Popen(
            [*command, str(socket)], env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
        try:
            server = _Server(process, client, log, model)
            yield server, server.first_token(began)
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S_MAX)
            process.kill()
            process.wait()


def measure_loading(
    model: Path,
    join: Sequence[str],
    llama_server: Sequence[str],
    home: Path,
    *,
    turns: int,
    rest_s: float,
    progress: Progress,
) -> dict[str, Cost]:
    """Return the median cost of each row. The first start is measured once.

    Args:
        model: A GGUF file.
        join: The command ``meshmoe join``, with any flags.
        llama_server: The command of llama.cpp's server, with any flags; empty to leave that row out.
        home: An empty directory for the node's state and caches.
        turns: How often each other row is measured.
        rest_s: The pause before each measurement.
        progress: Receives a line for each turn.

    Raises:
        MeshmoeError: A server ends, or refuses the request.
    """
    name = model_name(model)
    alone = ["--no-discovery", "--listen", "127.0.0.1:0"]
    ours = [*join, *alone, "--no-model", "--local-model", str(model), "--socket"]
    costs = defaultdict[str, list[Cost]](list)
    progress("first start")
    with _serving(ours, home, name) as (_, cost):
        costs[FIRST].append(cost)
    for turn in range(turns):
        progress(f"turn {turn + 1} of {turns}")
        time.sleep(rest_s)
        with _serving(ours, home, name) as (server, cost):
            costs[STOPPED].append(cost)
            server.unload()
            time.sleep(rest_s)
            costs[UNLOADED].append(server.first_token(server.now()))
        if llama_server:
            _read_into_page_cache(model)  # packing drops the experts from it
            time.sleep(rest_s)
            with _serving([*llama_server, "-m", str(model), "--host"], home, name) as (_, cost):
                costs[LLAMA_SERVER].append(cost)
    return {row: Cost(*map(median, zip(*found, strict=True))) for row, found in costs.items()}


def _read_into_page_cache(path: Path) -> None:
    with path.open("rb") as file:
        while file.read(1 << 20):
            pass


def loading_table(costs: dict[str, Cost]) -> str:
    """Return the rows of `measure_loading` as a table."""
    theirs = costs.get(LLAMA_SERVER)
    lines = [f"{'until the first token':30}{'seconds':>9}{'CPU seconds':>13}{'× llama.cpp' if theirs else '':>13}"]
    for row, cost in costs.items():
        ratio = "" if theirs is None else f"{cost.wall_s / theirs.wall_s:.2f}"
        lines.append(f"{row:30}{cost.wall_s:9.1f}{cost.cpu_s:13.1f}{ratio:>13}")
    return "\n".join(line.rstrip() for line in lines)
