"""Everything that Linux, macOS and Windows do differently, behind one interface.

    from meshmoe.core.system import system

    descriptor = system.open_to_read(path)
    head = system.read_at(descriptor, 4096, 0)

`base.System` documents the interface, and each system has one file. No other module asks which system it runs on
(``tests/core/test_system.py`` checks this). Importing the package needs only the standard library, because the build
hook uses it before any dependency is installed.
"""

import sys

from meshmoe.core.system.base import InterfaceKind, Memory, System, UserDir

system: System
"""The operating system of this process."""

if sys.platform == "win32":
    from meshmoe.core.system.windows import Windows

    system = Windows()
elif sys.platform == "darwin":
    from meshmoe.core.system.macos import MacOS

    system = MacOS()
else:
    from meshmoe.core.system.linux import Linux

    system = Linux()

__all__ = ["InterfaceKind", "Memory", "System", "UserDir", "system"]
