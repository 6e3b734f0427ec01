"""Routes that report on the mesh or administer it, and Prometheus metrics."""
