"""Stand-ins for tests and benchmarks: an emulated GPU, wires between namespaces, and fixed plans or drafts."""
