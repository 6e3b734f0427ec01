"""Says how to add a package to the environment that runs meshmoe. A plain ``pip`` often belongs to another one."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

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


def _is_made_by_uv(prefix: Path) -> bool:
    try:
        lines = (prefix / "pyvenv.cfg").read_text("utf-8", errors="replace").splitlines()
    except OSError:
        return False
    return any(line.partition("=")[0].strip() == "uv" for line in lines)
