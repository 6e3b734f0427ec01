"""The OpenAI-compatible routes: completions, chat completions and responses."""
