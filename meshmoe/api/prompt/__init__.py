"""Turns a request body into a prompt: validation, chat templates, images and grammars."""
