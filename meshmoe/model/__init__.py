"""Model files: checkpoint formats, their division into trunk and experts, digests, stores and downloads."""
