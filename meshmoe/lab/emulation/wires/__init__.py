"""Links between network namespaces: real sockets and real packets, delayed and rate-limited as a topology file says.

Each node runs in its own namespace, and a helper process passes on every packet. ``jitter`` and ``loss`` therefore
apply to packets rather than messages, and TCP itself retransmits. A packet that would queue for more than 50 ms is
dropped. Pairs without a link cannot reach each other. Everything is removed when the command ends.
"""
