"""The paged KV cache with prefix caching, in memory and on disk."""
