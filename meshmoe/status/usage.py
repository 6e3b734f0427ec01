"""The part of the status that says who uses the mesh."""

from __future__ import annotations

import msgspec


class KeyUsageStatus(msgspec.Struct, kw_only=True):
    """What a person has used of all models on all nodes, including those that have left.

    Attributes:
        name: The key's name, or ``owner`` for the socket, ``api-key`` for ``--api-key-file``, or ``anonymous``.
            It ends in ``(earlier)`` for those who have had a name before somebody else.
        running: Its requests that are being computed.
        waiting: Its requests that wait for their turn or for their model.
        requests: Its requests that have begun to run.
        prompt_tokens: The tokens of their prompts, including cached ones.
        completion_tokens: The tokens that they have generated.
    """

    name: str
    running: int
    waiting: int
    requests: int
    prompt_tokens: int
    completion_tokens: int
