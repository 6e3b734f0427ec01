"""The released ``base_dir``. Nodes use `meshmoe.core.files.user_dir`."""

import os
from pathlib import Path

from meshmoe.core.errors import ConfigError


def base_dir(variable: str, default: str) -> Path:
    """Return the directory in an XDG variable if it is absolute, and otherwise its default under the home directory.

    Raises:
        ConfigError: It is not set, and this user has no home directory.
    """
    named = os.environ.get(variable)
    if named and Path(named).is_absolute():
        return Path(named)
    try:
        return Path.home() / default
    except RuntimeError:
        raise ConfigError(f"this user has no home directory: set $HOME or ${variable}") from None
