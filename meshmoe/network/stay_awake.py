"""Keeps an unattended machine from falling asleep while other nodes rely on its experts.

macOS lists the request in ``pmset -g assertions``, Windows in ``powercfg /requests``, and Linux in ``systemd-inhibit
--list``. If the request fails, the node logs a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import trio

from meshmoe.core.system import system
from meshmoe.status.schema import PeerStatus

logger = logging.getLogger(__name__)

CHECK_S = 20.0
"""The interval between checks. It is shorter than the one minute of idle time after which a system may sleep."""

GRACE_S = 600.0
"""How long to stay awake once no peer relies on this node. Otherwise a peer's restart would let it fall asleep."""


async def stay_awake(peers: Callable[[], Sequence[PeerStatus]], is_asleep: Callable[[], bool] = lambda: False) -> None:
    """Prevent idle sleep while this node holds or fetches experts, has a running peer and is on mains power.

    ``is_asleep`` returns whether the shared model sleeps. A peer's request then needs the experts on this disk.
    """

    def is_relied_on() -> bool:
        return _is_relied_on(peers(), is_asleep=is_asleep())

    has_warned = False
    while True:
        if is_relied_on() and not system.is_on_battery():
            try:
                with system.prevent_idle_sleep() as check:
                    await _wait_until_dispensable(is_relied_on, check)
            except OSError as error:
                if not has_warned:
                    logger.warning(
                        "cannot keep this machine awake (%s): turn off its sleep, or use --allow-sleep", error
                    )
                has_warned = True
                await trio.sleep(GRACE_S)
        await trio.sleep(CHECK_S)


async def _wait_until_dispensable(is_relied_on: Callable[[], bool], check: Callable[[], None] | None) -> None:
    with trio.move_on_after(GRACE_S) as grace:
        while not system.is_on_battery():
            if is_relied_on():
                grace.relative_deadline = GRACE_S
            await trio.sleep(CHECK_S)
            if check is not None:
                check()


def _is_relied_on(peers: Sequence[PeerStatus], *, is_asleep: bool = False) -> bool:
    holds_experts = any(peer.is_self and (peer.experts_held or peer.state == "joining") for peer in peers)
    return (holds_experts or is_asleep) and any(
        not peer.is_self and peer.state not in ("dead", "left") for peer in peers
    )
