"""The HTTP server: listeners, connections, access control and the route table."""
