"""Requests, answers and endpoints, shared by the synchronous and the asynchronous client."""

from __future__ import annotations

import ipaddress
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypedDict

import httpx2
import msgspec

from meshmoe.api.response_types import GenerationReport
from meshmoe.core.errors import ConfigError, NoNodeError, raise_if_error
from meshmoe.core.files import check_length, default_socket_path
from meshmoe.status.schema import NodeStatus

STATUS = msgspec.json.Decoder(NodeStatus)
msgspec.json.Decoder(GenerationReport)
"""The decoders are created at import, because msgspec crashes if two threads first use a type at the same time."""

COMPLETIONS = "/v1/completions"
CHAT = "/v1/chat/completions"

CONNECT_S_MAX = 5.0
SILENCE_S_MAX = 600.0
"""The read timeout between two chunks of an answer. The node itself ends requests that take too long."""

NO_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""An empty TLS context for Unix sockets. httpx2 would otherwise load all CA certificates, which takes 50 ms."""

type Where = str | Path | Sequence[str | Path] | None
"""A node's socket or URL, a list of those, or None for this machine's node."""


class Message(TypedDict):
    """One message of a chat."""

    role: Literal["system", "user", "assistant"]
    content: str


class Options(TypedDict, total=False):
    """Generation options. docs/api.md gives the meaning and the default of each.

    ``schema`` is a JSON schema, or a msgspec Struct, dataclass or TypedDict to derive one from. The output is then a
    JSON document that matches it.
    """

    model: str
    max_tokens: int
    temperature: float
    top_p: float
    top_k: int
    min_p: float
    repetition_penalty: float
    frequency_penalty: float
    presence_penalty: float
    logit_bias: dict[str, float]
    seed: int
    stop: str | list[str]
    stop_token_ids: list[int]
    ignore_eos: bool
    reasoning_effort: str
    chat_template_kwargs: dict[str, Any]
    schema: dict[str, Any] | type


@dataclass
class Answer:
    """The result of a request, complete or still being generated.

    Attributes:
        text: The generated text.
        reasoning: The reasoning of a chat model, if it emitted any.
        token_ids: The generated tokens.
        finish_reason: ``stop`` or ``length``. None until generation has ended.
        report: Timings and mesh statistics of the request. None until generation has ended.
        model: The name of the model.
    """

    text: str = ""
    reasoning: str = ""
    token_ids: list[int] = field(default_factory=list)
    finish_reason: str | None = None
    report: GenerationReport | None = None
    model: str = ""

    def add(self, event: dict[str, Any]) -> str:
        """Add a stream chunk from either endpoint, and return its text."""
        self.model = event["model"]
        if "meshmoe" in event:
            self.report = msgspec.convert(event["meshmoe"], GenerationReport)
        brought = ""
        for choice in event["choices"]:
            delta = choice.get("delta", choice)
            brought += delta.get("text") or delta.get("content") or ""
            self.reasoning += delta.get("reasoning_content") or ""
            self.token_ids += choice.get("meshmoe", {}).get("token_ids", ())
            self.finish_reason = choice["finish_reason"]
        self.text += brought
        return brought


def body_of(path: str, asked: str | Sequence[Message], options: Options) -> dict[str, Any]:
    """Build a request body. Every request is streamed, so that the node notices when the client disconnects."""
    body: dict[str, Any] = {name: value for name, value in options.items() if name != "schema"}
    body |= {"stream": True, "meshmoe": {"token_ids": True}}
    if path == CHAT:
        body["messages"] = [{"role": "user", "content": asked}] if isinstance(asked, str) else list(asked)
    else:
        body["prompt"] = asked
    schema = options.get("schema")
    if schema is not None:
        written = schema if isinstance(schema, dict) else msgspec.json.schema(schema)
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "answer", "schema": written}}
    return body


def event_of(line: str) -> dict[str, Any] | None:
    """Decode the chunk in one line of a stream. Returns None for other lines.

    Raises:
        MeshmoeError: The line is an error.
    """
    if not line.startswith("data: ") or line == "data: [DONE]":
        return None
    event: dict[str, Any] = msgspec.json.decode(line[6:], type=dict)
    raise_if_error(event)
    return event


class Endpoint(NamedTuple):
    """The address of a node's API, and the headers of every request. ``socket_path`` is None over TCP."""

    socket_path: Path | None
    base_url: str
    headers: dict[str, str]

    @property
    def client(self) -> dict[str, Any]:
        """The keyword arguments for an httpx2 client."""
        timeout = httpx2.Timeout(SILENCE_S_MAX, connect=CONNECT_S_MAX)
        return {"base_url": self.base_url, "headers": self.headers, "timeout": timeout}

    @property
    def is_near(self) -> bool:
        """Whether it has a local or a private address, which the environment's proxies cannot reach."""
        host = httpx2.URL(self.base_url).host
        try:
            return not ipaddress.ip_address(host).is_global
        except ValueError:
            return "." not in host or host.endswith((".localhost", ".local"))


def place_of(where: str | Path | None, api_key: str | None) -> Endpoint:
    """Convert the arguments of ``connect`` to an endpoint.

    Raises:
        ConfigError: The path is too long for a socket.
    """
    headers = {"authorization": f"Bearer {api_key}"} if api_key else {}
    if isinstance(where, str) and where.startswith(("http://", "https://")):
        return Endpoint(None, where.rstrip("/"), headers)
    path = default_socket_path() if where is None else Path(where)
    check_length(path)
    return Endpoint(path, "http://localhost", headers)


def places_of(where: Where, api_key: str | None) -> list[Endpoint]:
    """Like `place_of`, for one address or several. Also raises `ConfigError` for an empty list."""
    if where is None or isinstance(where, str | PathLike):
        return [place_of(where, api_key)]
    if not where:
        raise ConfigError("the list of nodes is empty: name at least one")
    return [place_of(one, api_key) for one in where]


@contextmanager
def translate_errors(place: Endpoint) -> Iterator[None]:
    """Translate httpx2's transport errors into `NoNodeError`.

    Raises:
        NoNodeError: The node does not answer. The message gives its address and what to do.
    """
    where = place.socket_path or place.base_url
    try:
        yield
    except httpx2.ConnectError as error:
        if "SSL" in str(error):
            raise NoNodeError(f"the node at {where} fails the TLS handshake ({error})") from None
        raise NoNodeError(f"no node answers at {where}: start one with `meshmoe join`, or name its socket") from None
    except httpx2.TimeoutException:
        raise NoNodeError(f"the node at {where} does not answer") from None
    except httpx2.TransportError as error:
        raise NoNodeError(f"the node at {where} went away during the request ({error})") from None
    except (httpx2.DecodingError, msgspec.DecodeError) as error:
        raise NoNodeError(f"the answer from {where} is not that of a node ({error})") from None
