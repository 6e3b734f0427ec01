"""The environment variables that a node needs from its user's shell, if it runs in the background or at login."""

from __future__ import annotations

import os

from meshmoe.core.files import SETTINGS_VARIABLE, SOCKET_VARIABLE, at_home
from meshmoe.core.system.base import BACKGROUND_VARIABLE

_PATHS = (
    SETTINGS_VARIABLE,
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_TOKEN_PATH",
    "OLLAMA_MODELS",
    "SSL_CERT_FILE",
    "REQUESTS_CA_BUNDLE",
)

_PLACES = ("XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_DATA_HOME", "XDG_CACHE_HOME", SOCKET_VARIABLE)

_PREFIXES = ("MESHMOE_", "HF_", "HUGGINGFACE_", "SSL_CERT_", "CUDA_", "NVIDIA_", "VK_", "MESA_", "RADV_")
"""Those of meshmoe, of downloads, and of the GPUs' drivers."""

_NAMES = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "LD_LIBRARY_PATH", "DRI_PRIME")

_NOT_KEPT = ("MESHMOE_API_KEY", "MESHMOE_FLAGS", BACKGROUND_VARIABLE)
"""The key is kept by `meshmoe.cli.starting.api_key`, and the others belong to the service."""


def path_variables() -> dict[str, str]:
    """Return those that may name paths in the working directory, which the node does not keep, as absolute paths."""
    return _absolute(_PATHS)


def login_variables() -> dict[str, str]:
    """Return those that give a node at login the same settings, directories, proxy and GPUs as one in this shell.

    They can hold secrets. An empty one counts, because an empty ``CUDA_VISIBLE_DEVICES`` hides all GPUs.
    """
    names = [name for name in os.environ if name.startswith(_PREFIXES) or name.upper() in _NAMES]
    return {name: os.environ[name] for name in names if name not in _NOT_KEPT} | _absolute((*_PLACES, *_PATHS))


def _absolute(names: tuple[str, ...]) -> dict[str, str]:
    return {name: str(at_home(os.environ[name]).absolute()) for name in names if os.environ.get(name)}
