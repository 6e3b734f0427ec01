"""Advice to install a package names a command that reaches the environment in which meshmoe runs."""

import re
import shlex
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

import meshmoe
from meshmoe.core.process import installer
from meshmoe.core.process.installer import install_advice


@pytest.mark.parametrize(
    ("file", "has_pip", "advice"),
    [
        (("pyvenv.cfg", "home = /usr/bin\n"), True, "run `{python} -m pip install x`"),
        (("pyvenv.cfg", "home = /usr/bin\nuv = 0.14.0\n"), False, "run `uv pip install --python {python} x`"),
        (("pyvenv.cfg", ""), False, "run `{python} -m ensurepip` and then `{python} -m pip install x`"),
        (("pipx_metadata.json", "{}"), True, "run `pipx inject meshmoe x`"),
        (None, True, "add `RUN pip install x` to the Containerfile, and build the image again"),
    ],
)
def test_each_kind_of_environment_gets_its_own_command(file, has_pip, advice, tmp_path, monkeypatch):
    prefix = tmp_path / "meshmoe"
    prefix.mkdir()
    if file is None:
        monkeypatch.setattr(sys, "base_prefix", str(prefix))
    else:
        (prefix / file[0]).write_text(file[1])
    monkeypatch.setattr(sys, "prefix", str(prefix))
    monkeypatch.setattr(sys, "executable", "/tools/python")
    monkeypatch.setattr(installer, "find_spec", lambda _: has_pip or None)
    monkeypatch.setattr(installer, "is_in_container", lambda: True)
    assert install_advice("x") == advice.format(python="/tools/python")
    assert "--force-reinstall" in install_advice("x", again=True)


def write_wheel(directory, name, version="1", requires=(), code=""):
    wheel = directory / f"{name}-{version}-py3-none-any.whl"
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr(f"{name}.py", code)
        lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
        archive.writestr(f"{info}/METADATA", "\n".join([*lines, *(f"Requires-Dist: {one}" for one in requires), ""]))
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{info}/entry_points.txt", f"[console_scripts]\n{name} = {name}:main\n" if code else "")
        archive.writestr(f"{info}/RECORD", "")
    return wheel


@pytest.mark.slow
def test_a_uv_tool_keeps_the_advised_package_and_its_others_through_the_documented_upgrade(tmp_path):
    """All packages are stand-ins, and uv is offline."""
    uv = pytest.importorskip("uv").find_uv_bin()
    index = tmp_path / "my wheels"
    index.mkdir()
    for name, version in (("torch", "2.0+cpu"), ("earlier", "1"), ("compiler", "1"), ("zig", "1")):
        write_wheel(index, name, version)
    source = write_wheel(index, "meshmoe", "1", ["torch"], "def main(): pass")
    tools = tmp_path / "tools"
    env = {"PATH": f"{sys.base_prefix}/bin", "UV_OFFLINE": "1", "UV_NO_CONFIG": "1", "HOME": str(tmp_path)}
    env |= {"UV_TOOL_DIR": str(tools), "UV_FIND_LINKS": index.as_uri()}

    def run(command):
        subprocess.run([uv, *shlex.split(command)[1:]], check=True, env=env)
        return sorted(path.stem for path in tools.glob("meshmoe/lib/*/site-packages/*.dist-info"))

    def advice(*arguments):
        program = f"from meshmoe.core.process.installer import *; print(install_advice({', '.join(arguments)}))"
        root = Path(meshmoe.__file__).parents[1]
        return subprocess.check_output([tools / "meshmoe/bin/python", "-c", program], cwd=root, text=True).split("`")[1]

    run(f"uv tool install --torch-backend cpu --with 'earlier>=1' {shlex.quote(str(source))}")
    assert "--torch-backend cpu" in advice("'compiler'")
    assert run(advice("'compiler'")) == ["compiler-1", "earlier-1", "meshmoe-1", "torch-2.0+cpu"]
    assert run(advice("'zig==1'")) == ["compiler-1", "earlier-1", "meshmoe-1", "torch-2.0+cpu", "zig-1"]

    (damaged,) = tools.glob("meshmoe/lib/*/site-packages/compiler.py")
    damaged.unlink()
    run(advice("'compiler'", "again=True"))
    assert damaged.exists()

    manual = (Path(meshmoe.__file__).parents[1] / "docs/operations.md").read_text()
    (upgrade,) = re.findall("^uv tool install .*", manual, re.MULTILINE)
    newer = shlex.quote(str(write_wheel(index, "meshmoe", "2", ["torch"], "def main(): pass")))
    assert run(upgrade.replace("SOURCE", f"--with compiler {newer}")) == ["compiler-1", "meshmoe-2", "torch-2.0+cpu"]


@pytest.mark.slow
def test_the_advice_works_in_an_environment_without_pip_whose_path_has_a_space(tmp_path):
    wheel = write_wheel(tmp_path, "added")
    venv.create(tmp_path / "my tools")
    python = tmp_path / "my tools" / "bin" / "python"
    program = "import sys; from meshmoe.core.process import installer; print(installer.install_advice(sys.argv[1]))"
    advice = subprocess.check_output([python, "-c", program, wheel], cwd=Path(meshmoe.__file__).parents[1], text=True)
    for command in re.findall("`(.*?)`", advice):
        subprocess.run(shlex.split(command), check=True, env={"PIP_NO_INDEX": "1"})
    subprocess.run([python, "-c", "import added"], check=True, cwd=tmp_path)
