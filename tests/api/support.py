"""Clients of a real node's API, with and without keys."""

from contextlib import asynccontextmanager
from functools import partial

import httpx2
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.client.answer import NO_TLS, place_of
from meshmoe.client.transport import async_transport_to

_UNLIMITED = httpx2.Limits(max_connections=None, max_keepalive_connections=0)


@asynccontextmanager
async def api_of(node, http=("127.0.0.1", 0), **options):
    """Serve a node's API, and yield a client of its socket and one of its port."""
    async with trio.open_nursery() as nursery:
        _, (_, port) = await nursery.start(partial(serve_api, node, node.settings.socket_path, http, **options))
        place = place_of(node.settings.socket_path, None)
        async with (
            httpx2.AsyncClient(transport=async_transport_to(place), **{**place.client, "timeout": 120}) as local,
            httpx2.AsyncClient(
                base_url=f"http://127.0.0.1:{port}", verify=NO_TLS, trust_env=False, timeout=120, limits=_UNLIMITED
            ) as tcp,
        ):
            yield local, tcp
        nursery.cancel_scope.cancel()


def bearer(key):
    return {"authorization": f"Bearer {key}"} if key else {}
