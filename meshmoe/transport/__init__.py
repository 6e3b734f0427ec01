"""Messages between nodes: their types, their encoding, and their transport over ZeroMQ on trio."""
