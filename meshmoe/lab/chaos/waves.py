"""Sends the requests of a `Workload` to a mesh in waves, and compares every response with a plain node's.

Each wave is followed by a quiet period, which lasts until its requests have ended. A new request wakes the scheduler,
so without such periods a lost wake-up would go unnoticed. Clients do not pause as planned: a socket's buffer holds
a whole response, so the node would not notice.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any

import httpx2
import trio

from meshmoe.core.errors import CapacityError, NotReadyError, OverloadedError, PeerError, RequestError
from meshmoe.lab.chaos.faults import Faults
from meshmoe.lab.chaos.mixed import ASKING, Act, say_nothing
from meshmoe.lab.chaos.plan import RESTARTS
from meshmoe.lab.local_mesh import LocalNode, NodeFailedError
from meshmoe.lab.workload import PlannedRequest, Response, Workload

_WAVE_S = (0.3, 2.0)
"""The shortest and the longest time for which a wave begins new requests."""

QUIET_S = (0.05, 0.3)
"""The same for the pause after a wave's last request has ended."""

_POLL_S = 0.02
_DEADLINE_S = 100.0
"""A request gives up waiting for experts after 60 s (`CallTimeouts.total_s`); the rest is for computing."""


_EXPECTED_ERRORS = {error.kind for error in (CapacityError, NotReadyError, OverloadedError, PeerError)}
"""The types of error that a fault may cause: experts are missing for a while, or the node is busy."""


class ApiError(NodeFailedError):
    """A node has answered with an error, whose type is ``kind``."""

    def __init__(self, node: str, error: Mapping[str, Any]) -> None:
        super().__init__(f"node {node}: {error['message']}")
        self.kind = error["type"]


@dataclass
class ChaosRequest:
    """One request as its client saw it. Times are seconds since the run began.

    Attributes:
        outcome: ``finished``: all tokens arrived. ``refused``: an error before the first token. ``failed``: an error
            after it. ``cut``: its own node went down. ``wrong``: its response differs from a single node's. ``hung``:
            it had not ended after `_DEADLINE_S`. ``cancelled``: its client disconnected, as planned.
        why: The error, or the difference.
        waits: For a hung request, what its node was waiting for at the deadline.
        body: The body of a request of the workload. It is empty for those of `meshmoe.lab.chaos.mixed`.
        error_kind: The type of the error that its node answered with, if any.
    """

    node: str
    began_s: float
    ended_s: float = 0.0
    outcome: str = ""
    why: str = ""
    waits: str = ""
    body: dict[str, Any] = field(default_factory=dict)
    response: Response = field(default_factory=Response)
    error_kind: str = ""

    @property
    def is_invalid(self) -> bool:
        """Whether its node has rejected it as invalid, as happens to schemas with some tokenizers."""
        return self.error_kind == RequestError.kind


def completion_body(planned: PlannedRequest) -> dict[str, Any]:
    """Return the body of ``POST /v1/completions`` that streams a planned request's tokens and log probabilities."""
    sampling = planned.sampling
    body: dict[str, Any] = {"model": "default", "prompt": list(planned.prompt_ids), "stream": True}
    for name in ("max_tokens", "temperature", "top_k", "top_p", "min_p", "seed", "ignore_eos", "logprobs"):
        body[name] = getattr(sampling, name)
    for name in ("repetition_penalty", "frequency_penalty", "presence_penalty"):
        body[name] = getattr(sampling, name)
    body["stop"] = list(sampling.stop)
    body["logit_bias"] = {str(token): bias for token, bias in sampling.logit_bias}
    if sampling.json_schema is not None:
        schema = {"name": "response", "schema": json.loads(sampling.json_schema)}
        body["response_format"] = {"type": "json_schema", "json_schema": schema}
    body["meshmoe"] = {"token_ids": True}
    if (drafts := sampling.drafts) is not None:
        body["meshmoe"]["drafts"] = drafts.length if drafts.kind == "fixed" else drafts.kind
    return body


async def receive(
    node: LocalNode,
    body: Mapping[str, Any],
    response: Response,
    *,
    tokens_max: int | None = None,
    on_tokens: Callable[[], None] = lambda: None,
) -> None:
    """Stream a completion into ``response``.

    Args:
        node: The node to ask.
        body: A result of `completion_body`.
        response: Collects what arrives, even if the request fails or is cancelled.
        tokens_max: Disconnect after this many tokens.
        on_tokens: Called whenever tokens have arrived.

    Raises:
        ApiError: The node answered with an error.
        httpx2.HTTPError: The connection failed, or ended before the response did.
    """
    async with node.client() as client, client.stream("POST", "/v1/completions", json=body) as answer:
        if answer.status_code != 200:
            raise ApiError(node.name, json.loads(await answer.aread())["error"])
        lines = answer.aiter_lines()
        try:
            async for line in lines:
                if not line.startswith("data: {"):
                    continue
                _add_chunk(node.name, json.loads(line.removeprefix("data: ")), response)
                if response.token_ids and response.finish_reason is None:
                    on_tokens()
                    if tokens_max is not None and len(response.token_ids) >= tokens_max:
                        return
        finally:
            await lines.aclose()  # type: ignore[attr-defined]  # an async generator
    if response.finish_reason is None:
        raise httpx2.RemoteProtocolError("the stream ended without a finish reason")


def _add_chunk(node: str, chunk: Mapping[str, Any], response: Response) -> None:
    if "error" in chunk:
        raise ApiError(node, chunk["error"])
    for choice in chunk["choices"]:
        if "meshmoe" not in choice and not choice["text"] and choice["finish_reason"] is None:
            continue  # It only keeps the stream open while the model loads.
        response.token_ids += choice["meshmoe"]["token_ids"]
        response.logprobs += (choice["logprobs"] or {}).get("token_logprobs", [])
        response.text += choice["text"]
        response.finish_reason = choice["finish_reason"]


def _describe_waits(status: Mapping[str, Any]) -> str:
    """Describe in one line what a node is waiting for, given its status."""
    states = {peer["node"]: peer["state"] for peer in status["peers"]}
    waits = []
    for wait in status["waits"]:
        route = " then ".join(f"{peer} ({states.get(peer, 'unknown')})" for peer in wait["peers"])
        waits.append(f"{wait['what']}{f' from {route}' if route else ''} for {wait['waited_s']:.0f} s")
    serving = status["serving"]
    requests = f"{serving['active']} requests active, {serving['queued']} queued"
    return f"the node waits for {'; '.join(waits) or 'no other node'}; {requests}"


class WaveLoad:
    """The load of a chaos run. `compare` must run beside it.

    Attributes:
        requests: Those that have ended.
        compared: The number of responses that have been compared with the plain node's.
        problems: One message for each request that the plain node could not answer.
    """

    def __init__(
        self,
        nodes: Mapping[str, LocalNode],
        room_tokens: Callable[[str], int],
        workload: Workload,
        now_s: Callable[[], float],
        rng: Random,
        faults: Faults,
    ) -> None:
        """Create the load. ``room_tokens`` returns the longest sequence that a node accepts."""
        self._nodes = nodes
        self._now_s = now_s
        self._rng = rng
        self._ending = False
        self._room_tokens = room_tokens
        self._workload = workload
        self._faults = faults
        self._running: list[str] = []
        """The node of each request that has not ended."""
        self._tokens_arrived = trio.Event()
        self._to_compare, self._uncompared = trio.open_memory_channel[ChaosRequest](math.inf)
        self.requests: list[ChaosRequest] = []
        self.compared = 0
        self.problems: list[str] = []

    @property
    def counts(self) -> Counter[str]:
        """Requests by outcome."""
        return Counter(request.outcome for request in self.requests)

    async def run(self, clients: int, mixed: bool = False) -> None:
        """Send waves of up to ``clients`` concurrent requests until `finish`, then wait for the running ones.

        With ``mixed``, half of the requests come from `meshmoe.lab.chaos.mixed`, and each client also keeps a silent
        connection open.
        """
        rng = self._rng
        async with trio.open_nursery() as nursery:
            for _ in range(clients if mixed else 0):
                nursery.start_soon(self._silent_client)
            while not self._ending:
                # Only several requests on one node fill its KV cache.
                homes = list(self._nodes) if rng.random() < 0.5 else [rng.choice(list(self._nodes))]
                wave_s = rng.uniform(*_WAVE_S)
                for _ in range(rng.choice((1, clients, clients))):
                    nursery.start_soon(self._wave_client, homes, self._now_s() + wave_s, mixed)
                await trio.sleep(wave_s)
                while not all(map(self._faults.is_cut_off, self._running)):  # noqa: ASYNC110 - faults change it too
                    await trio.sleep(_POLL_S)
                await trio.sleep(rng.uniform(*QUIET_S))

    def finish(self) -> None:
        """Begin no more requests."""
        self._ending = True

    async def _silent_client(self) -> None:
        while not self._ending:
            name = self._rng.choice(list(self._nodes))
            if self._nodes[name].exit_code is None:
                await self._act(name, say_nothing)
            await trio.sleep(self._rng.uniform(0, 0.5))

    async def _wave_client(self, homes: Sequence[str], until_s: float, mixed: bool) -> None:
        while not self._ending and self._now_s() < until_s:
            present = [name for name in homes if not self._faults.gone_since(name, self._now_s())]
            if not present:
                homes = list(self._nodes)
                await trio.sleep(_POLL_S)
                continue
            name = self._rng.choice(present)
            self._running.append(name)
            try:
                if mixed and self._rng.random() < 0.5:
                    request = await self._act(name, self._rng.choice(ASKING))
                else:
                    request = await self.send(name)
            finally:
                self._running.remove(name)
            if request.outcome in ("refused", "cut"):
                await trio.sleep(0.2)

    async def final_wave(self, clients: int) -> list[ChaosRequest]:
        """Send ``clients`` concurrent requests to each node in turn, and return them."""
        before = len(self.requests)
        for name in self._nodes:
            async with trio.open_nursery() as nursery:
                for _ in range(clients):
                    nursery.start_soon(self.send, name)
        return self.requests[before:]

    async def wait_for_tokens(self) -> None:
        """Wait until tokens of an unfinished response arrive, so that a fault meets a running request."""
        await self._tokens_arrived.wait()

    def _note_tokens(self) -> None:
        self._tokens_arrived.set()
        self._tokens_arrived = trio.Event()

    async def send(self, name: str) -> ChaosRequest:
        """Send the workload's next request to a node. `compare` may later change its outcome to ``wrong``."""
        planned = self._workload.draw(self._room_tokens(name))
        request = ChaosRequest(name, self._now_s(), body=completion_body(planned))
        response = request.response

        async def work() -> str:
            with trio.move_on_after(planned.cancel_after_s or math.inf):
                await receive(
                    self._nodes[name],
                    request.body,
                    response,
                    tokens_max=planned.cancel_after_tokens,
                    on_tokens=self._note_tokens,
                )
            return "cancelled" if response.finish_reason is None else "finished"

        await self._attempt(request, work)
        self._workload.answered(planned, response)
        if response.token_ids or response.finish_reason or request.is_invalid:
            self._to_compare.send_nowait(request)
        return request

    async def _act(self, name: str, act: Act) -> ChaosRequest:
        request = ChaosRequest(name, self._now_s())

        async def work() -> str:
            await act(self._nodes[name], self._rng)
            return "finished"

        await self._attempt(request, work)
        return request

    async def _attempt(self, request: ChaosRequest, work: Callable[[], Awaitable[str]]) -> None:
        """Run a request until the deadline. Record the outcome that ``work`` returns, or how it has failed."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._give_up_at_deadline, request, nursery.cancel_scope)
            try:
                request.outcome = await work()
            except NodeFailedError as error:
                request.outcome = "failed" if request.response.token_ids else "refused"
                request.why = str(error)
                request.error_kind = error.kind
            except (httpx2.HTTPError, OSError) as error:
                request.outcome = "cut" if self._faults.gone_since(request.node, request.began_s) else "failed"
                request.why = f"{type(error).__name__}: {error}"
            nursery.cancel_scope.cancel()
        request.ended_s = self._now_s()
        if request.waits:  # even if it ended while its node was being asked
            request.outcome = "hung"
        self.requests.append(request)

    async def _give_up_at_deadline(self, request: ChaosRequest, scope: trio.CancelScope) -> None:
        """Record where a hung request waits, then cancel it. The order matters: a cancelled request waits no more."""
        await trio.sleep(_DEADLINE_S)
        request.waits = "its node does not answer a status request"
        with suppress(httpx2.HTTPError, OSError):
            request.waits = _describe_waits(await self._nodes[request.node].status())
        scope.cancel()

    async def compare(self, plain: LocalNode) -> None:
        """Repeat the requests on a plain node, one at a time, without drafts or a prefix cache, until `close`."""
        async for request in self._uncompared:
            self.compared += 1
            own = {"cache_salt": f"plain {self.compared}", "meshmoe": {"token_ids": True, "drafts": "off"}}
            right = Response()
            try:
                await receive(plain, request.body | own, right)
            except (ApiError, httpx2.HTTPError, OSError) as error:
                if not (request.is_invalid and isinstance(error, ApiError) and error.kind == request.error_kind):
                    self.problems.append(repr(error))
                continue
            if request.is_invalid:
                request.outcome = "wrong"
                request.why = f"the plain node accepts it, unlike {request.why}"
            elif difference := request.response.difference(right):
                request.outcome = "wrong"
                request.why = difference

    def close(self) -> None:
        """Let `compare` return once it has compared the requests so far."""
        self._to_compare.close()

    def unexplained_errors(self) -> list[ChaosRequest]:
        """Return the requests that have ended with an error which no fault accounts for."""
        return [
            request
            for request in self.requests
            if request.body
            and request.outcome in ("refused", "failed")
            and request.error_kind not in _EXPECTED_ERRORS
            and not request.is_invalid
            and not self._was_down(request)
        ]

    def _was_down(self, request: ChaosRequest) -> bool:
        return any(
            fault.node == request.node and fault.kind in RESTARTS and began_s <= request.ended_s <= ended_s
            for fault, began_s, ended_s in self._faults.spans
        )
