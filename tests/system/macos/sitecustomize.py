"""Makes a Python process on Linux run meshmoe's macOS branch, without what macOS lacks. See ``libsystem.c`` too."""

import mmap
import os
import resource
import sys
import threading
import time

import meshmoe.core.system
from meshmoe.core.system.macos import MacOS

real_flags = meshmoe.core.system.system.cpu_flags()
meshmoe.core.system.system = MacOS()

from meshmoe.native import build  # noqa: E402 - it must see the replaced system

# The library that runs here is still the one for Linux and this CPU.
build._SUFFIXES["macos"] = ".so"
build._flags = lambda: real_flags

del os.sched_getaffinity, time.CLOCK_BOOTTIME, mmap.MADV_HUGEPAGE, mmap.MAP_POPULATE
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
threading.stack_size(16 << 20)  # as CPython does on macOS


def hide_kernel_files(event, arguments):
    """Hide /proc and /sys from meshmoe. Its libraries have their own macOS branches, which cannot run here."""
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        frame = sys._getframe(1)
        while frame.f_globals.get("__name__", "").startswith("pathlib"):
            frame = frame.f_back
        if frame.f_globals.get("__name__", "").startswith("meshmoe"):
            raise FileNotFoundError(2, "No such file or directory", arguments[0])


sys.addaudithook(hide_kernel_files)
