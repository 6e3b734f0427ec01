"""Downloads whole or partial models from a Hugging Face hub."""
