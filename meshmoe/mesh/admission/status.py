"""Join tokens and API keys as the API reports them."""

from __future__ import annotations

import msgspec


class TokenStatus(msgspec.Struct, kw_only=True):
    """A join token that was issued.

    Attributes:
        id: Identifies it in listings and for revocation.
        label: The description that its creator gave it.
        by: The node that issued it.
        issued_s: Unix time at which it was issued.
        expires_s: Unix time at which it expires; 0 if it never does.
        revoked: Whether it was revoked.
        word: The secret token itself, present only in the reply that creates it.
    """

    id: str
    label: str
    by: str
    issued_s: int
    expires_s: int
    revoked: bool
    word: str | None = None


class KeyStatus(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An API key that was created.

    Attributes:
        name: Its person or program.
        admin: Whether it may change models, and stop nodes.
        by: The node on which it was created.
        created_s: Unix time at which it was created.
        revoked: Whether it was revoked.
        erased: Whether its person's chats and usage were deleted.
        chats: The number of its person's chats on each node that has any. Only a person's last key has this.
        earlier_chats: The same for those who have had its name before. Only the reply that creates it has this.
        key: The secret key itself, present only in the reply that creates it.
    """

    name: str
    admin: bool
    by: str
    created_s: int
    revoked: bool
    erased: bool = False
    chats: dict[str, int] = {}
    earlier_chats: dict[str, int] = {}
    key: str | None = None
