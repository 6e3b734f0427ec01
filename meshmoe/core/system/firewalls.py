"""Names this machine's firewall, so that a node on another machine can say how to open its ports."""

from __future__ import annotations

import platform
import shutil
from functools import cache
from pathlib import Path

_ADVICE = {
    "windows": (
        "as administrator, `netsh advfirewall firewall add rule name=meshmoe dir=in action=allow protocol=TCP "
        "localport={first}-{last}`"
    ),
    "wsl": (
        "set `networkingMode=mirrored` in .wslconfig, and in PowerShell as administrator, `New-NetFirewallHyperVRule "
        "-Name meshmoe -DisplayName meshmoe -Direction Inbound -Protocol TCP -LocalPorts {first}-{last} "
        "-VMCreatorId '{{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}}'`"
    ),
    "macos": "allow incoming connections for Python in System Settings, under Network > Firewall",
    "container": "start its container with `--network host`",
    "ufw": "`sudo ufw allow {first}:{last}/tcp`",
    "firewalld": "`sudo firewall-cmd --permanent --add-port={first}-{last}/tcp && sudo firewall-cmd --reload`",
    "linux": "`sudo iptables -I INPUT -p tcp --dport {first}:{last} -j ACCEPT`, or the same rule in its nftables",
}

_TOOLS = {"ufw": "ufw", "firewalld": "firewall-cmd"}
_CONTAINER_FILES = ("/.dockerenv", "/run/.containerenv")


def is_in_container() -> bool:
    """Return whether this process runs in a container of Docker or Podman."""
    return any(Path(path).exists() for path in _CONTAINER_FILES)


@cache
def own_firewall() -> str:
    """Return a short name for what would keep other machines from reaching this one."""
    if platform.system() != "Linux":
        return "windows" if platform.system() == "Windows" else "macos"
    if is_in_container():
        return "container"
    if "microsoft" in platform.release().lower():
        return "wsl"
    found = (name for name, tool in _TOOLS.items() if shutil.which(tool) or shutil.which(tool, path="/usr/sbin"))
    return next(found, "linux")


def how_to_open(firewall: str, ports: range) -> str:
    """Return the command that opens TCP ports on a machine whose `own_firewall` is given. Empty if it is unknown."""
    return _ADVICE.get(firewall, "").format(first=ports[0], last=ports[-1])
