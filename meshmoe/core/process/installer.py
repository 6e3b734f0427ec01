"""Says how to add a package to the environment that runs meshmoe. A plain ``pip`` often belongs to another one."""

from __future__ import annotations

__lazy_modules__ = ["importlib.metadata", "json", "tomllib"]

import json
import re
import sys
import tomllib
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, distribution, version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from meshmoe.core.system import system
from meshmoe.core.system.firewalls import is_in_container


def install_advice(requirement: str, *, again: bool = False) -> str:
    """Return an imperative clause with the command that installs a package, or ``again`` one that is damaged."""
    prefix = Path(sys.prefix)
    python = system.shell_word(sys.executable)
    package = system.shell_word(requirement)
    if (prefix / "pipx_metadata.json").is_file():
        force = "--force --pip-args=--force-reinstall " if again else ""
        return f"run `pipx inject {force}{system.shell_word(prefix.name)} {package}`"
    if tool := _uv_tool_requirements(prefix):
        return f"run `{_uv_tool_command(tool, requirement, again=again)}`"
    if again:
        package = f"--force-reinstall {package}"
    has_pip = find_spec("pip") is not None
    if not has_pip and _is_made_by_uv(prefix):
        return f"run `uv pip install --python {python} {package}`"
    if sys.prefix == sys.base_prefix and is_in_container():
        return f"add `RUN pip install {package}` to the Containerfile, and build the image again"
    if system.name == "Windows" and python != sys.executable:
        python = f"& {python}"  # PowerShell would take a quoted path for a string
    first = "" if has_pip else f"`{python} -m ensurepip` and then "
    return f"run {first}`{python} -m pip install {package}`"


def _uv_tool_requirements(prefix: Path) -> list[dict[str, Any]]:
    """Return what ``uv tool install`` was given, the tool first. The list is empty in any other environment."""
    try:
        return list(tomllib.loads((prefix / "uv-receipt.toml").read_text("utf-8"))["tool"]["requirements"])
    except (OSError, ValueError, KeyError):
        return []


def _uv_tool_command(installed: list[dict[str, Any]], requirement: str, *, again: bool) -> str:
    """Return the command that adds a package to a uv tool.

    ``uv tool install`` removes every package that it is not given, so the command repeats the earlier ones. It also
    repeats ``--torch-backend``, which uv does not store.
    """
    name = re.split(r"[^\w.-]", requirement)[0]
    words = ["uv", "tool", "install", "--python", f"{sys.version_info.major}.{sys.version_info.minor}"]
    with suppress(PackageNotFoundError):
        if backend := version("torch").partition("+")[2]:
            words += ["--torch-backend", backend]
    if again:
        words += ["--reinstall-package", name]
    tool, *others = installed
    for other in others:
        if other["name"] != name:
            words += ["--with-editable" if "editable" in other else "--with", _as_installed(other)]
    words += ["--with", requirement]
    if "editable" in tool:
        words.append("--editable")
    return " ".join(map(system.shell_word, [*words, _as_installed(tool)]))


def _as_installed(entry: dict[str, Any]) -> str:
    """Write an entry of uv's receipt as a requirement. One from git keeps its commit, so that nothing is upgraded."""
    extras = f"[{','.join(entry['extras'])}]" if "extras" in entry else ""
    origin = None
    with suppress(PackageNotFoundError):
        origin = distribution(entry["name"]).read_text("direct_url.json")
    if origin is None:
        marker = f"; {entry['marker']}" if "marker" in entry else ""
        return f"{entry['name']}{extras}{entry.get('specifier', '')}{marker}"
    source = json.loads(origin)
    url = source["url"]
    if vcs := source.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if "subdirectory" in source:
        url += f"#subdirectory={source['subdirectory']}"
    return f"{entry['name']}{extras} @ {url}"


def _is_made_by_uv(prefix: Path) -> bool:
    try:
        lines = (prefix / "pyvenv.cfg").read_text("utf-8", errors="replace").splitlines()
    except OSError:
        return False
    return any(line.partition("=")[0].strip() == "uv" for line in lines)
