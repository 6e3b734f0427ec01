"""The HTTP API: OpenAI-, Anthropic- and Ollama-compatible routes. Importing this package imports nothing else."""
