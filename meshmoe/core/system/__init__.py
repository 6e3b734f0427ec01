"""Everything that Linux, macOS and Windows do differently, behind one interface.

    from meshmoe.core.system import system

    descriptor = system.open_to_read(path)
    head = system.read_at(descriptor, 4096, 0)

`base.System` documents the interface, and each system has one file. No other module asks which system it runs on
(``tests/system/test_boundary.py`` checks this). Importing the package needs only the standard library, because the
build hook uses it before any dependency is installed.

On Windows:

- directories: ``state``, ``cache``, ``data`` and ``config`` in ``%LOCALAPPDATA%/meshmoe``. The XDG variables move them.
  The node's key and the mesh secret have an access list with only your account.
- the socket: ``%LOCALAPPDATA%/meshmoe/meshmoe.sock`` is a private file that holds a loopback port and a key. The
  commands and ``meshmoe.connect`` use it, and both sides prove that they have the key before a request is sent. Other
  programs need ``--http``.
- latency between nodes: It is higher, because calls go through Python: pyzmq's Windows wheel does not expose libzmq to
  the C library.
- restarts: A node that restarts itself to adopt another mesh's model becomes a new process in the same window, so the
  prompt returns while it keeps running.

Nodes on Windows and macOS cannot announce a smaller TCP segment size, so a tunnel between two of them must have the
right MTU.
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
