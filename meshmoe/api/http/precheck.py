"""Finds a request's errors while its model is still loading.

A stream that has waited for `SILENCE_S_MAX` is opened with status 200, so that its client does not give up. An error
can then only be an event, which many clients show as an empty answer. Most errors need only the model's tokenizer and
configuration, so a request that has to wait is first run against those.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NoReturn

import trio
from starlette.requests import Request
from starlette.types import ASGIApp

from meshmoe.api.models import registry_of, selection_of
from meshmoe.api.request_state import STATE_KEY, state_of
from meshmoe.core.errors import MeshmoeError, RequestError, cause
from meshmoe.node.local.catalog import CatalogEntry
from meshmoe.node.local.loading import ModelCard

type Handler = Callable[[Request], Awaitable[ASGIApp]]

_DELAY_S = 8.0
"""A model that loads within this time checks the request itself, which spares reading its tokenizer twice."""


class _NeedsWeightsError(Exception):
    """The request is valid as far as that can be known without the loaded model."""


class _UnloadedModel:
    """The part of `ServedModel` that a model's card can answer. Its context is an upper bound."""

    def __init__(self, name: str, card: ModelCard) -> None:
        self.model_name = name
        self.tokenizer = card.tokenizer
        self.context_tokens = card.context_tokens
        self.sampling = card.sampling
        self.vision = _UnloadedEncoder() if card.has_vision else None

    def require_ready(self) -> None:
        """Return, so that the checks go on."""

    def __getattr__(self, name: str) -> Any:
        if name == "context_is_limited":
            return False
        raise _NeedsWeightsError


class _UnloadedEncoder:
    """Ends the check at the first image."""

    unsupported_reason = ""

    def __getattr__(self, name: str) -> NoReturn:
        raise _NeedsWeightsError


async def with_precheck(request: Request, handler: Handler, entry: CatalogEntry | None) -> ASGIApp:
    """Call a handler that has to load a model, which is the shared one if there is no ``entry``.

    It raises what the handler does, but a `RequestError` without waiting for the model.
    """
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_precheck, request, handler, entry)
            response = await handler(request)
            nursery.cancel_scope.cancel()
    except Exception as group:
        raise cause(group) from None
    return response


async def _precheck(request: Request, handler: Handler, entry: CatalogEntry | None) -> None:
    await trio.sleep(_DELAY_S)
    state = state_of(request)
    if state.model is not None:
        return
    selection = selection_of(request)._replace(entry=entry)
    try:
        card = await registry_of(request).card_of(selection)
    except MeshmoeError:  # loading reports it
        return
    body = await request.body()

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body}

    trial_state = replace(state, model=_UnloadedModel(selection.name, card), journal=None)
    trial = Request({**request.scope, STATE_KEY: trial_state}, receive)
    try:
        with suppress(_NeedsWeightsError):
            await handler(trial)  # a streamed response generates nothing unless it is sent
    except RequestError:
        if state.model is None:  # the loaded model knows its context better
            raise
