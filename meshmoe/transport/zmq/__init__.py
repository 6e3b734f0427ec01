"""The transport over ZeroMQ: its sockets, their options, and how they reach a peer."""
