"""The system calls that only Linux has."""

LINUX_ONLY = (
    "lab/chaos/",
    "lab/emulation/wires/",
    "lab/bench/servers/limits.py",
    "transport/emulation/precise_timer.py",
)
"""Test tools that are refused, or replaced, on other systems."""
