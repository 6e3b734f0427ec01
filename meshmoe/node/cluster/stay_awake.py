"""Keeps an unattended machine from falling asleep while other nodes rely on its experts.

macOS lists the request in ``pmset -g assertions``, Windows in ``powercfg /requests``, and Linux in ``systemd-inhibit
--list``. If the request fails, the node logs a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import trio

from meshmoe.core.system import system
from meshmoe.node.status.schema import PeerStatus

logger = logging.getLogger(__name__)

CHECK_S = 20.0
"""The interval between checks. It is shorter than the one minute of idle time after which a system may sleep."""

GRACE_S = 600.0
"""How long to stay awake once no peer relies on this node. Otherwise a peer's restart would let it fall asleep."""


async def stay_awake(peers: Callable[[], Sequence[PeerStatus]]) -> None:
    """Prevent idle sleep while this node holds or fetches experts, has a running peer and is on mains power."""
    has_warned = False
    while True:
        if _is_relied_on(peers()) and not system.is_on_battery():
            try:
                with system.prevent_idle_sleep() as check:
                    await _wait_until_dispensable(peers, check)
            except OSError as error:
                if not has_warned:
                    logger.warning(
                        "cannot keep this machine awake (%s): turn off its sleep, or use --allow-sleep", error
                    )
                has_warned = True
                await trio.sleep(GRACE_S)
        await trio.sleep(CHECK_S)


async def _wait_until_dispensable(peers: Callable[[], Sequence[PeerStatus]], check: Callable[[], None] | None) -> None:
    with trio.move_on_after(GRACE_S) as grace:
        while not system.is_on_battery():
            if _is_relied_on(peers()):
                grace.relative_deadline = GRACE_S
            await trio.sleep(CHECK_S)
            if check is not None:
                check()


def _is_relied_on(peers: Sequence[PeerStatus]) -> bool:
    holds_experts = any(peer.is_self and (peer.experts_held or peer.state == "joining") for peer in peers)
    return holds_experts and any(not peer.is_self and peer.state not in ("dead", "left") for peer in peers)
