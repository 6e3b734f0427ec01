"""The requests of ``meshmoe bench http`` that time a vision encoder or an embedding model."""

from __future__ import annotations

import base64
import io
import random
from pydoc_data.topics import topics
from typing import Any

import httpx2
import trio
from PIL import Image

from meshmoe.lab.bench.meshes.http_servers import Server, client_of
from meshmoe.lab.bench.openai_stream import ServerError

SCREENSHOT = (1024, 768)
TEXTS = 96

_TEXT_WORDS = 60
_WORD_CHARS_MAX = 16
"""The borders of tables are longer, and take a token per character, so that a text would exceed BERT's context."""

_RESPONSE_S_MAX = 900.0


class EncoderClient:
    """Sends images and texts that no cache can have. Its methods raise `ServerError` if a request fails."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._random = random.Random(0)
        self._words = [word for word in " ".join(topics.values()).split() if len(word) <= _WORD_CHARS_MAX]

    async def time_image(self, size: tuple[int, int] = SCREENSHOT) -> tuple[int, float]:
        """Return the tokens of a prompt with an image, and the seconds until its first token."""
        squares = size[0] // 8, size[1] // 8
        colors = Image.frombytes("RGB", squares, self._random.randbytes(3 * squares[0] * squares[1]))
        file = io.BytesIO()
        colors.resize(size, Image.Resampling.NEAREST).save(file, "PNG")
        url = f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
        message = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
        return await self._time("/v1/chat/completions", {"messages": [message], "max_tokens": 1})

    async def time_texts(self, count: int = TEXTS) -> tuple[int, float]:
        """Return the tokens of some passages from Python's manual, and the seconds that embedding them takes."""
        starts = self._random.sample(range(len(self._words) - _TEXT_WORDS), count)
        texts = [" ".join(self._words[start : start + _TEXT_WORDS]) for start in starts]
        body = {"model": self._server.model_name, "input": texts, "encoding_format": "base64"}
        return await self._time("/v1/embeddings", body)

    async def _time(self, path: str, body: dict[str, Any]) -> tuple[int, float]:
        async with client_of(self._server.address, _RESPONSE_S_MAX) as http:
            began_s = trio.current_time()
            try:
                response = await http.post(path, json=body)
            except httpx2.TransportError as error:
                raise ServerError(f"{self._server.name} did not answer: {error or type(error).__name__}") from error
            took_s = trio.current_time() - began_s
        if response.is_error:
            raise ServerError(f"{self._server.name} refused a request to {path}: {response.text[:300]}")
        return int(response.json()["usage"]["prompt_tokens"]), took_s
