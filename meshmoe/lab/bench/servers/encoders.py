"""The requests of ``meshmoe bench http`` that time a vision encoder or an embedding model."""

from __future__ import annotations

import base64
import io
from functools import cache
from pydoc_data.topics import topics
from typing import Any

import trio
from PIL import Image

from meshmoe.lab.bench.openai_stream import call
from meshmoe.lab.bench.servers.client import Client

SCREENSHOT = (1024, 768)
TEXTS = 96

_TEXT_WORDS = 60
_WORD_CHARS_MAX = 16
"""The borders of tables are longer, and take a token per character, so that a text would exceed BERT's context."""


async def time_image(client: Client, size: tuple[int, int] = SCREENSHOT) -> tuple[int, float]:
    """Return the tokens of a prompt with a new image, and the seconds until its first token. Raises `ServerError`."""
    squares = size[0] // 8, size[1] // 8
    colors = Image.frombytes("RGB", squares, client.random.randbytes(3 * squares[0] * squares[1]))
    file = io.BytesIO()
    colors.resize(size, Image.Resampling.NEAREST).save(file, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
    message = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
    return await _time(client, "/v1/chat/completions", {"messages": [message], "max_tokens": 1})


async def time_texts(client: Client, count: int = TEXTS) -> tuple[int, float]:
    """Return the tokens of some passages from Python's manual, and the seconds that embedding them takes."""
    starts = client.random.sample(range(len(_words()) - _TEXT_WORDS), count)
    texts = [" ".join(_words()[start : start + _TEXT_WORDS]) for start in starts]
    return await _time(client, "/v1/embeddings", {"input": texts, "encoding_format": "base64"})


@cache
def _words() -> list[str]:
    return [word for word in " ".join(topics.values()).split() if len(word) <= _WORD_CHARS_MAX]


async def _time(client: Client, path: str, body: dict[str, Any]) -> tuple[int, float]:
    address = client.server.address
    began_s = trio.current_time()
    response = await call(address, path, {"model": address.model, **body})
    return int(response["usage"]["prompt_tokens"]), trio.current_time() - began_s
