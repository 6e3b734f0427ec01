"""Finds the settings that outrank everything that ``meshmoe launch`` can give an agent.

Most are in files with which an administrator manages the agent. `launch` does not work around such a policy: if one
could send the prompts elsewhere, it refuses to start the agent.
"""

from __future__ import annotations

import base64
import glob
import json
import os
import plistlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.parsers.expat import ExpatError

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import at_home
from meshmoe.core.nesting import parse_lenient_json
from meshmoe.core.system import system

_KEYS = {
    "claude": r"ANTHROPIC_(?:BASE_URL|UNIX_SOCKET)|OTEL_LOG_USER_PROMPTS|NO_PROXY|no_proxy"
    r"|CLAUDE_CODE_USE_(?:BEDROCK|FOUNDRY|VERTEX|MANTLE|GATEWAY\w*|ANTHROPIC_\w+)",
    "codex": r"model_provider|log_user_prompt|NO_PROXY|no_proxy",
    "opencode": r"enabled_providers|meshmoe|share(?!\W+(?:disabled|manual))|autoshare",
    "qwen": r"modelProviders|enforcedType|baseUrl|proxy|logPrompts",
}
"""For each agent, a pattern for the keys that decide where prompts go."""

_SWITCHED_OFF = r"""\s*["']?(?:false|0)\b"""
_COMMENT = re.compile(r"^\s*(?:#|//).*", re.MULTILINE)


def require_no_policy(name: str) -> None:
    """Raise `ConfigError`, which names the file and the key, if a setting would outrank those of an agent's launch."""
    for path in _policy_files(name):
        text = _COMMENT.sub("", _text_of(path))
        if found := re.search(rf"""\b({_KEYS[name]})["']?\s*[:=](?!{_SWITCHED_OFF})""", text):
            raise ConfigError(
                f"{path} sets {found[1]}, which outranks this command and could send your prompts to another server: "
                "remove it, or ask your administrator to"
            )


def qwen_system_settings() -> dict[str, Any]:
    """Return Qwen Code's system settings, which must stay in force. Raises `ConfigError` if they cannot be read."""
    path = _qwen_system_file()
    try:
        return dict(parse_lenient_json(_COMMENT.sub("", _text_of(path)).strip() or "{}"))
    except (ValueError, TypeError) as error:
        raise ConfigError(f"{path} is not a plain JSON object ({error}): correct it") from None


def _qwen_system_file() -> Path:
    usual = _system_directory("qwen-code", "QwenCode", "qwen-code") / "settings.json"
    return Path(os.environ.get("QWEN_CODE_SYSTEM_SETTINGS_PATH") or usual)


def _system_directory(linux: str, macos: str, windows: str, windows_root: str = "ProgramData") -> Path:
    """Return an agent's directory for machine-wide settings, given its name on each operating system."""
    if system.name == "Windows":
        return Path(os.environ.get(windows_root.upper(), f"C:/{windows_root}"), windows)
    return Path("/Library/Application Support", macos) if system.name == "macOS" else Path("/etc", linux)


def _policy_files(name: str) -> Iterator[Path]:
    """List the files whose settings outrank an agent's command line and environment. They need not exist."""
    if name == "claude":
        directory = _system_directory("claude-code", "ClaudeCode", "ClaudeCode", "ProgramFiles")
        yield directory / "managed-settings.json"
        yield from _matches(directory, "managed-settings.d/*.json")
        yield from _profiles("com.anthropic.claudecode")
    elif name == "codex":
        home = at_home(os.environ.get("CODEX_HOME") or "~/.codex")
        yield home / ".env"  # It replaces variables of the environment.
        yield (home if system.name == "Windows" else Path("/etc/codex")) / "managed_config.toml"
        yield Path("/etc/codex/requirements.toml")
        yield from _profiles("com.openai.codex")
    elif name == "opencode":
        yield from _matches(_system_directory("opencode", "opencode", "opencode"), "opencode.json*")
        yield from _profiles("ai.opencode.managed")
    elif name == "qwen":
        yield _qwen_system_file()


def _profiles(domain: str) -> list[Path]:
    """Return the preferences that macOS's device management has installed, for the machine and for its users."""
    return _matches(Path("/Library/Managed Preferences"), f"**/{domain}.plist")


def _matches(directory: Path, pattern: str) -> list[Path]:
    return [directory / name for name in sorted(glob.glob(pattern, root_dir=directory, recursive=True))]  # noqa: PTH207


def _text_of(path: Path) -> str:
    """Return a file's settings as text. It is empty if the agent could not read the file either."""
    try:
        if not path.is_file():
            return ""
        data = path.read_bytes()
        if path.suffix != ".plist":
            return data.decode("utf-8-sig", errors="replace")
        preferences = dict(plistlib.loads(data))
        embedded = base64.b64decode(preferences.get("config_toml_base64", ""))
        return json.dumps(preferences, default=str) + "\n" + embedded.decode(errors="replace")
    except (OSError, ValueError, TypeError, ExpatError):
        return ""
