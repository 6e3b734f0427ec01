"""The environment variables that a node needs from its user's shell, if it runs in the background or at login."""

from __future__ import annotations

import os

from meshmoe.core.files import SETTINGS_VARIABLE, SOCKET_VARIABLE, at_home

_PATHS = (SETTINGS_VARIABLE, "HF_HOME", "HF_HUB_CACHE", "HF_TOKEN_PATH", "OLLAMA_MODELS", "SSL_CERT_FILE")

_PLACES = ("XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_DATA_HOME", "XDG_CACHE_HOME", SOCKET_VARIABLE)

_SOURCES = ("HF_ENDPOINT", "MESHMOE_OLLAMA_REGISTRY")
"""Where downloads come from. A proxy is not among them, because it changes with the network and may have a password."""


def path_variables() -> dict[str, str]:
    """Return those that may name paths in the working directory, which the node does not keep, as absolute paths."""
    return _absolute(_PATHS)


def login_variables() -> dict[str, str]:
    """Return those without which a node at login would not find its mesh, its models or its users."""
    return _absolute((*_PLACES, *_PATHS)) | {name: os.environ[name] for name in _SOURCES if os.environ.get(name)}


def _absolute(names: tuple[str, ...]) -> dict[str, str]:
    return {name: str(at_home(os.environ[name]).absolute()) for name in names if os.environ.get(name)}
