"""Tool calling: each model family's syntax, and the parser for generated calls."""
