"""Stand-ins for benchmarks and chaos runs: wires between namespaces, smaller GPUs, and fixed plans or drafts."""
