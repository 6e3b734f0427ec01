"""The HTTP server: listeners, connections, access control and the route table.

Without $XDG_RUNTIME_DIR, the default socket is ``meshmoe-UID/meshmoe.sock`` in the temporary directory. The commands
and ``meshmoe.connect`` look in both default places. A socket's path may be at most 107 bytes long, and 103 on macOS.

The server speaks HTTP/1.1. A request body may be at most 64 MiB and must arrive within 30 s. The server waits 75 s for
headers. It serves 16,384 connections, or half its limit on open files, and answers 503 beyond that. It compares API
keys in constant time.
"""
