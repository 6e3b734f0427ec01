"""Tries the nodes that have a local model, one after the other, until a response is complete.

If this node has the model, the balancer chooses between its copy and the equal ones. Otherwise, or if this node lacks
the memory, the peers are asked in the registry's order. A stream that has begun continues only on an equal copy.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial

import trio
from starlette.requests import Request
from starlette.types import Send

from meshmoe.api.errors import ClientGoneError
from meshmoe.api.http.relay import Relay
from meshmoe.api.http.workload import workload_of
from meshmoe.api.models import registry_of
from meshmoe.api.prompt.request_body import defaults_of
from meshmoe.api.streaming import client_of, watching, while_wanted
from meshmoe.core.errors import CapacityError, MeshmoeError, PeerError, cause
from meshmoe.core.ids import NodeId
from meshmoe.node.local.registry import Selection
from meshmoe.transport.messages import ExpectedModel, ForwardedDefaults, RequestHead

_RETURN_S_MAX = 60.0
"""After a switch of the mesh's model, how long a request waits for the node that it has used to serve again."""

_POLL_S = 0.25


class Failover:
    """One request for a local model that a peer has. ``answer_here`` answers it with this node's own copy."""

    def __init__(
        self,
        request: Request,
        send: Send,
        selection: Selection,
        answer_here: Callable[[Selection, Send], Awaitable[None]],
        *,
        is_vector: bool,
    ) -> None:
        self._request = request
        self._send = send
        self._selection = selection
        self._answer_here = answer_here
        self._is_vector = is_vector
        self._registry = registry_of(request)
        self._forwarding = self._registry.forwarding
        self._relay = Relay(request, send, selection.name)
        self._tried: set[NodeId] = set()
        self._last_peer: NodeId | None = None

    async def run(self) -> None:
        """Answer the request.

        Raises:
            MeshmoeError: No node has answered, and nothing has been sent.
            ClientGoneError: The client has disconnected.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._relay.keep_alive)
                is_complete = await self._try_all()
                nursery.cancel_scope.cancel()
        except Exception as group:
            error = cause(group)
            if not isinstance(error, MeshmoeError) or not self._relay.has_begun:
                raise error from None
            await self._relay.give_up(error)
        else:
            if not is_complete:
                await self._relay.give_up()

    async def _try_all(self) -> bool:
        """Return whether the response is complete. All nodes get another try whenever the stream has advanced."""
        is_new_round = True
        while self._relay.can_go_on:
            advances = self._relay.advances
            if is_new_round and await self._try_own_and_equal():
                return True
            if await self._try_peers():
                return True
            has_switched = await self._select_again()
            is_new_round = has_switched or self._relay.advances != advances
            if is_new_round:
                self._tried.clear()
            elif self._tried.issuperset(self._selection.peers):
                break
        return False

    async def _try_peers(self) -> bool:
        """Try the peers that have not been tried. The last one used comes last: it may have lost only its link."""
        for peer in sorted(self._selection.peers, key=lambda peer: peer == self._last_peer):
            if peer not in self._tried and self._relay.can_go_on:
                self._tried.add(peer)
                if await self._try_peer(peer, None):
                    return True
        return False

    async def _try_own_and_equal(self) -> bool:
        """Try the copies that the balancer chooses, up to this node's own."""
        entry = self._selection.entry
        if entry is None:
            return self._selection.is_mesh_model and not self._relay.has_begun and await self._try_here()
        spreading = self._registry.spreading
        assert spreading is not None and self._registry.host is not None
        follows_urls = bool(self._registry.host.settings.images_from)
        body = await self._request.body()
        work = workload_of(self._request.url.path, body, is_vector=self._is_vector, follows_urls=follows_urls)
        for peers_left in reversed(range(len(self._selection.peers) + 1)):
            if not self._relay.can_go_on:
                break
            assigning = spreading.assign(entry, work.prompt, work.tokens_max) if work and peers_left else nullcontext()
            with assigning as lender:
                if lender is None:
                    return await self._try_here()
                if await self._try_peer(lender.node, lender.expected):
                    return True
                spreading.avoid(entry, lender.node)
        return False

    async def _try_here(self) -> bool:
        if (opening := self._relay.opening) is None:
            try:
                await self._answer_here(self._selection, self._send)
            except CapacityError as error:
                self._relay.note_failure(error)
                return False
            return True
        self._request.scope.update(
            origin=self._relay.origin, calls=bytes(self._relay.journal), expected_model=opening.model
        )
        return await self._attempt(None, partial(self._answer_here, self._selection))

    async def _try_peer(self, peer: NodeId, expected: ExpectedModel | None) -> bool:
        self._last_peer = peer
        opening = self._relay.opening
        return await self._attempt(peer, partial(self._forward, peer, expected if opening is None else opening.model))

    async def _attempt(self, peer: NodeId | None, respond: Callable[[Send], Awaitable[None]]) -> bool:
        try:
            await while_wanted(self._request, partial(self._relay.attempt, peer, respond))
        except ClientGoneError:
            if not self._relay.has_ended:  # A client may disconnect as soon as it has the last byte.
                raise
        return self._relay.has_ended

    async def _forward(self, peer: NodeId, expected: ExpectedModel | None, send: Send) -> None:
        """Send the request to a peer, and its response to ``send``. Raises `PeerError`."""
        assert self._registry.forwarding is not None and self._registry.host is not None
        own = defaults_of(self._request)
        body = await self._request.body() + self._relay.journal
        head = RequestHead(
            path=self._request.url.path,
            model=self._selection.name,
            body_bytes=len(body),
            response_id=self._request.scope.get("response_id", ""),
            defaults=ForwardedDefaults(own.system_prompt, own.reasoning, dict(own.sampling)),
            expected=expected,
            origin=self._relay.origin,
            journal_bytes=len(self._relay.journal),
            client=f"{self._registry.host.settings.node} {client_of(self._request)}",
        )
        async with self._registry.forwarding.request(peer, head, body) as read:
            output = await read()
            if output.head is None:
                raise PeerError(f"{peer} sent an invalid reply")
            headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in output.head.headers]
            await send({"type": "http.response.start", "status": output.head.status, "headers": headers})
            while True:
                await send({"type": "http.response.body", "body": output.data, "more_body": output.more})
                if not output.more:
                    return
                output = await read()

    async def _select_again(self) -> bool:
        """Find the nodes that have the model now. Returns whether the mesh has switched its own model meanwhile.

        A switch makes all nodes reconnect, so the request then waits for its peer to return.
        """
        name = self._selection.name
        has_switched = self._registry.must_wait(name) or self._registry.forwarding is not self._forwarding
        async with watching(self._request):
            if self._registry.must_wait(name):
                await self._registry.wait(name)
            deadline_s = trio.current_time() + (_RETURN_S_MAX if has_switched else 0.0)
            while True:
                try:
                    self._selection = await self._registry.select(name)
                    break
                except MeshmoeError as error:
                    if trio.current_time() >= deadline_s:
                        self._relay.note_failure(error)  # It names the machine that is needed.
                        break
                await trio.sleep(_POLL_S)
        self._forwarding = self._registry.forwarding
        return has_switched
