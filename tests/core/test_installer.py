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


@pytest.mark.slow
def test_the_advice_works_in_an_environment_without_pip_whose_path_has_a_space(tmp_path):
    wheel = tmp_path / "added-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("added.py", "")
        archive.writestr("added-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: added\nVersion: 1\n")
        archive.writestr("added-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("added-1.dist-info/RECORD", "")
    venv.create(tmp_path / "my tools")
    python = tmp_path / "my tools" / "bin" / "python"
    program = "import sys; from meshmoe.core.process import installer; print(installer.install_advice(sys.argv[1]))"
    advice = subprocess.check_output([python, "-c", program, wheel], cwd=Path(meshmoe.__file__).parents[1], text=True)
    for command in re.findall("`(.*?)`", advice):
        subprocess.run(shlex.split(command), check=True, env={"PIP_NO_INDEX": "1"})
    subprocess.run([python, "-c", "import added"], check=True, cwd=tmp_path)
