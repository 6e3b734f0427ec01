"""Slow and lossy links in a real transport, for ``meshmoe join --links``."""
