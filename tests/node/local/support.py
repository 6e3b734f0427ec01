"""Nodes with local models and an API, in the test's own process."""

from __future__ import annotations

import shutil
from functools import partial, wraps
from pathlib import Path

import httpx2
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.client.answer import place_of
from meshmoe.client.transport import async_transport_to
from meshmoe.core.system import system
from meshmoe.model.store.unit_names import ORIGIN_FILE


def install(source: Path, models_dir: Path, name: str) -> Path:
    """Put a checkpoint where ``meshmoe pull`` would."""
    directory = models_dir / name.replace("/", "-")
    shutil.copytree(source, directory)
    (directory / ORIGIN_FILE).write_text(f"{name}@{'0' * 40}", encoding="utf-8")
    (models_dir / name).parent.mkdir(exist_ok=True)
    system.write_pointer(models_dir / name, directory)
    return directory


def in_trio(test):
    """Run an async test."""
    return wraps(test)(lambda **fixtures: trio.run(partial(test, **fixtures)))


async def client_of(node, mesh) -> httpx2.AsyncClient:
    """Serve a node's API until the node stops, and return a client for it."""

    place = place_of(node.settings.socket_path, None)
    client = httpx2.AsyncClient(transport=async_transport_to(place), **{**place.client, "timeout": 300})

    async def serve(task_status):
        async with client, trio.open_nursery() as nursery:
            task_status.started(await nursery.start(serve_api, node, node.settings.socket_path))
            while not node.is_stopping:
                await trio.sleep(0.05)
            nursery.cancel_scope.cancel()

    with trio.fail_after(30):
        while node.settings.socket_path.exists():  # The API of the node's earlier run has yet to notice its stop.
            await trio.sleep(0.01)
    await mesh.nursery.start(serve)
    return client


async def complete(client: httpx2.AsyncClient, model: str, **more) -> httpx2.Response:
    body = {"model": model, "prompt": "Hello", "max_tokens": 8, "temperature": 0, "ignore_eos": True}
    return await client.post("/v1/completions", json={**body, "meshmoe": {"token_ids": True}, **more})


def tokens_of(response: httpx2.Response) -> list[int]:
    assert response.status_code == 200, response.text
    return response.json()["choices"][0]["meshmoe"]["token_ids"]
