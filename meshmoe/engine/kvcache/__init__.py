"""The paged KV cache with prefix caching: in memory, on disk, and in the form that travels between nodes."""
