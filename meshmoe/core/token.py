"""Join tokens: everything that a new node needs to join a mesh, encoded as one word.

A token has the addresses and public key of one member, so that nobody can impersonate that member. It also has a secret
derived from the mesh's secret (see `meshmoe.mesh.admission.member_list`). Anybody who has the token can join until it
expires or is revoked, so it must be treated like a password.
"""

from __future__ import annotations

import base64
import binascii
import re
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from meshmoe.core.errors import ConfigError
from meshmoe.core.ids import NodeId
from meshmoe.core.nesting import check_msgpack

PREFIX = "mm1-"
_TOKEN_CHARACTERS_MAX = 4096

_AROUND = re.compile(r"^[\s'\"`\ufeff\udc80-\udcff]+|[\s'\"`]+$")
"""Matches what gets copied along with a token: whitespace, quotes, and a byte order mark, even an undecoded one."""

type PublicKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
type TokenId = Annotated[bytes, Meta(min_length=8, max_length=8)]
type WallClockS = Annotated[int, Meta(ge=0, lt=1 << 40)]
type Address = tuple[Annotated[str, Meta(min_length=1, max_length=253)], Annotated[int, Meta(ge=1, le=65535)]]


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """The part of a token that grants admission.

    Attributes:
        token: The token's id, for listing and revocation.
        expires_s: The expiry time in seconds since 1970, or 0 for never.
        secret: The token's secret, which every member can also derive.
    """

    token: TokenId
    expires_s: WallClockS
    secret: Annotated[bytes, Meta(min_length=16, max_length=16)]


class JoinToken(msgspec.Struct, frozen=True, array_like=True):
    """The content of a token.

    Attributes:
        addresses: Hosts and control ports of one node, best first.
        key: That node's public key.
        ticket: The part that grants admission.
        node: That node's name; empty in tokens of earlier releases.
        firewall: The kind of its firewall (`meshmoe.core.system.firewalls`), for advice if it cannot be reached.
        protocol: Its version of the protocol when it made the token, for advice if it does not answer.
    """

    addresses: Annotated[list[Address], Meta(min_length=1, max_length=16)]
    key: PublicKey
    ticket: Ticket
    node: Annotated[str, Meta(max_length=63)] = ""
    firewall: Annotated[str, Meta(max_length=63)] = ""
    protocol: int = 4

    def encode(self) -> str:
        """The token as one word."""
        data = base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")
        return PREFIX + data


class Contact(NamedTuple):
    """A node to join through.

    Attributes:
        addresses: The addresses to try, which all belong to one node.
        key: Its public key, or None if only an address is known.
        ticket: The token's ticket, or None if the user gave no token.
        node: The name expected at those addresses, by which a member looks up the key.
        firewall: See `JoinToken`.
        protocol: The same. It is None if the user gave no token.
    """

    addresses: tuple[tuple[str, int], ...]
    key: bytes | None = None
    ticket: Ticket | None = None
    node: NodeId | None = None
    firewall: str = ""
    protocol: int | None = None


def decode_token(text: str) -> JoinToken:
    """Read a token.

    Raises:
        ConfigError: It is damaged, or from a newer release.
    """
    try:
        if not text.startswith(PREFIX) or len(text) > _TOKEN_CHARACTERS_MAX:
            raise ValueError
        data = text.removeprefix(PREFIX).replace("-", "+").replace("_", "/")
        packed = base64.b64decode(data + "=" * (-len(data) % 4), validate=True)
        check_msgpack(packed)
        return msgspec.msgpack.decode(packed, type=JoinToken)
    except (msgspec.MsgspecError, ValueError, binascii.Error):
        # Show only the beginning, because this may be a truncated real token.
        raise ConfigError(
            f"--peer: {text[:8]!r}... is not a join token: copy the whole word that the other node printed"
        ) from None


def parse_peer(text: str) -> Contact:
    """Read what ``--peer`` was given: ``HOST:PORT``, ``[V6]:PORT``, or a token.

    Raises:
        ConfigError: It is neither.
    """
    words = _AROUND.sub("", text).split()  # a long token is often copied with line breaks
    if words and words[0].startswith(PREFIX):
        token = decode_token("".join(words))
        addresses = tuple((host, port) for host, port in token.addresses)
        node = NodeId(token.node) if token.node else None
        return Contact(addresses, token.key, token.ticket, node, token.firewall, token.protocol)
    return Contact((parse_address(" ".join(words), "--peer"),))


def parse_address(text: str, flag: str, *, port_min: int = 1) -> tuple[str, int]:
    """Read ``HOST:PORT`` or ``[V6]:PORT``. Errors name the option ``flag``. A ``port_min`` of 0 allows any free port.

    Raises:
        ConfigError: It is not an address.
    """
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]
    good_host = bool(host) and len(host) <= 253 and not any(c.isspace() or c == "/" for c in host)
    if not colon or not good_host or (":" in host and not bracketed) or not port.isascii() or not port.isdigit():
        raise ConfigError(f"{flag}: {text!r} is not an address: write it like 192.168.1.20:7337")
    if not port_min <= int(port) <= 65535:
        raise ConfigError(f"{flag}: port {port} is out of range: use {port_min} to 65535")
    return host, int(port)
