"""``python -m meshmoe.lab.journeys``: list the files that one must read to follow a token or a moving expert.

Two nodes run in this process with real sockets and a random model, of which each can hold only a part. Two code paths,
called journeys, are traced function by function:

- *a completion*: a client sends a prompt to the Unix socket of the node with the first layers, and streams the tokens.
  The other node computes the last layers.
- *a placement decision*: the second node has just joined without any model files. The nodes agree on a plan, and the
  experts move accordingly.

A file counts if one of its functions ran for the journey. This is decided by where the call stack began: at the call
from the event loop, a thread or the transport. Module bodies and other packages do not count.
"""

from __future__ import annotations

import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import httpx2
import trio

import meshmoe
from meshmoe.api.http.server import serve_api
from meshmoe.client.transport import async_socket_transport
from meshmoe.core.config import Capacity
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.token import parse_peer
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.node.node import Node
from meshmoe.node.worker import Worker
from meshmoe.state.settings import NodeSettings

_SIZES = {
    "hidden_size": 128,
    "num_hidden_layers": 4,
    "num_experts": 16,
    "num_experts_per_tok": 4,
    "moe_intermediate_size": 128,
}
SHARE = 0.6
"""The share of the model's experts that each of the two nodes can hold."""

_COMPLETIONS = 3
"""The number of traced completions. Only files common to all count, since the rest are due to background work."""

_REQUEST = {"model": "default", "prompt": "Once", "max_tokens": 6, "ignore_eos": True, "stream": True}
_TIMEOUT_S = 300.0


class Journey(NamedTuple):
    """The definition of a journey, in terms of path prefixes within this package.

    Attributes:
        name: A description.
        files_max: The maximum number of files that it may pass through.
        not_begun_in: Call stacks that begin under these prefixes belong to other work.
        left_out: Files under these prefixes do not count.
    """

    name: str
    files_max: int
    not_begun_in: tuple[str, ...]
    left_out: tuple[str, ...]


COMPLETION = Journey(
    name="a completion whose last layers a peer computes",
    files_max=30,
    not_begun_in=("lab/", "node/", "network/", "loading/", "sharing/drivers/", "sharing/weights/", "mesh/"),
    left_out=(),
)
DECISION = Journey(
    name="a placement decision that is carried out",
    files_max=35,
    not_begun_in=(
        *("lab/", "api/", "sharing/remote/", "engine/", "mesh/admission/", "mesh/membership/"),
        *(
            "node/node.py",
            "node/handshake.py",
            "network/network.py",
            "node/worker.py",
            "node/measure/rates.py",
            "sharing/drivers/context.py",
            "node/serving/requests.py",
            "sharing/drivers/routes.py",
        ),
        *("network/admission_driver.py", "network/membership_driver.py"),
    ),
    left_out=(
        "mesh/membership/",
        "network/membership_driver.py",
        "transport/",
        "core/messages.py",
        "mesh/gossip/messages.py",
        "mesh/gossip/values.py",
        "mesh/custody/messages.py",
    ),
)

_PACKAGE = f"{Path(meshmoe.__file__).parent}/"
_EVENT_LOOP = f"{Path(trio.__file__).parent}/_core/_run.py"


class _Watch:
    """Records the files in which functions run, on this thread and on threads started while it is installed."""

    def __init__(self) -> None:
        self._journey: Journey | None = None
        self._files: dict[str, None] = {}

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Have Python report every call, which makes it several times slower."""
        threading.setprofile(self._called)
        sys.setprofile(self._called)
        try:
            yield
        finally:
            sys.setprofile(None)
            threading.setprofile(None)

    @contextmanager
    def during(self, journey: Journey) -> Iterator[dict[str, None]]:
        """Yield the files that the journey passes through, in order of first use."""
        self._journey = journey
        self._files = {}
        try:
            yield self._files
        finally:
            self._journey = None

    def _called(self, frame: FrameType, event: str, _: Any) -> None:
        journey = self._journey
        path = frame.f_code.co_filename
        if journey is None or event != "call" or not path.startswith(_PACKAGE):
            return
        path = path.removeprefix(_PACKAGE)
        if path in self._files or path.startswith(journey.left_out):
            return
        began_in = path
        at = frame.f_back
        while at is not None and at.f_code.co_filename != _EVENT_LOOP:
            if at.f_code.co_filename.startswith(_PACKAGE):
                caller = at.f_code.co_filename.removeprefix(_PACKAGE)
                if at.f_code.co_name == "<module>":
                    return
                if not caller.startswith("transport/"):
                    began_in = caller
            at = at.f_back
        if frame.f_code.co_name != "<module>" and not began_in.startswith(journey.not_begun_in):
            self._files[path] = None


async def watch_journeys(directory: Path) -> dict[Journey, list[str]]:
    """Run and trace both journeys.

    Args:
        directory: An empty directory for the model and the nodes' state.

    Returns:
        The files that each journey passes through, in order of first use.
    """
    model = make_tiny_checkpoint("qwen3_moe", directory / "model", changes=_SIZES)
    watch = _Watch()
    with watch.installed(), trio.fail_after(_TIMEOUT_S):
        async with (
            _open_node(directory, "first", model=model) as first,
            _open_node(directory, "second", peers=(parse_peer(first.join_token()),)) as second,
        ):
            with watch.during(DECISION) as decision:
                await _until(lambda: _at_rest(first, second))
            home = first if ExpertId(0, 0) in _held(first) else second
            await _until(lambda: bool(_worker(home).client.pipelines))
            await _complete(home)  # the first completion includes one-time setup
            seen = []
            for _ in range(_COMPLETIONS):
                with watch.during(COMPLETION) as files:
                    await _complete(home)
                seen.append(files)
    return {COMPLETION: [path for path in seen[0] if all(path in files for files in seen)], DECISION: list(decision)}


@asynccontextmanager
async def _open_node(directory: Path, name: str, **given: Any) -> AsyncIterator[Node]:
    """Run a node and its API. Yields the node once it is ready to receive experts."""
    settings = NodeSettings(
        node=NodeId(name),
        listen=("127.0.0.1", 0),
        capacity=Capacity(share=SHARE),
        socket_path=directory / f"{name}.sock",
        state_dir=directory / name,
        cache_dir=directory / f"{name}-cache",
        **given,
    )
    node = Node(settings)
    async with trio.open_nursery() as nursery:
        await nursery.start(serve_api, node, settings.socket_path)
        nursery.start_soon(node.run)
        await node.ready.wait()
        yield node
        nursery.cancel_scope.cancel()


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - an event would have to be set by what is watched
        await trio.sleep(0.1)


def _worker(node: Node) -> Worker:
    assert node.worker is not None
    return node.worker


def _held(node: Node) -> set[ExpertId]:
    return set(_worker(node).pool.experts())


def _at_rest(*nodes: Node) -> bool:
    """Whether every expert is held by a node that has promised to keep it, and none moves."""
    kept: set[ExpertId] = set()
    for node in nodes:
        custody = _worker(node).custody
        if custody.machine.intakes or custody.machine.moves:
            return False
        kept |= _held(node) & set(custody.machine.custody)
    return kept.issuperset(_worker(nodes[0]).model.experts)


async def _complete(home: Node) -> None:
    """Stream a completion through the node's socket."""
    transport = async_socket_transport(home.settings.socket_path)
    async with httpx2.AsyncClient(transport=transport, base_url="http://node", timeout=_TIMEOUT_S) as client:
        answer = await client.post("/v1/completions", json=_REQUEST)
        answer.raise_for_status()


def main() -> int:
    """Print the files of both journeys."""
    with tempfile.TemporaryDirectory(prefix="m") as directory:
        journeys = trio.run(watch_journeys, Path(directory))
    for journey, files in journeys.items():
        lines = [f"{journey.name}: {len(files)} files, {journey.files_max} at most", *files]
        sys.stdout.write("\n".join(lines) + "\n\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
