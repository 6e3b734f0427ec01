"""The pins, the choice of Python and of torch's build, and an installation as a user makes it."""

import os
import shutil
import socket
import subprocess
import sys
import sysconfig
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pip
import pytest
from packaging.requirements import Requirement

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.library.hub import hub_support

ROOT = Path(__file__).parents[2]
(PIN,) = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if line.startswith("torch==")]
VERSION = PIN.removeprefix("torch==")


def pins():
    lines = (line.partition("#")[0].strip() for line in (ROOT / "constraints.txt").read_text().splitlines())
    return {pin.name: pin.specifier for pin in map(Requirement, filter(None, lines))}


def test_the_pins_admit_what_the_cuda_build_of_torch_requires():
    nvrtc_of_torch = {"2.16.0": "13.2.86"}  # from the requirements of its cuda-toolkit: add a new torch's
    assert nvrtc_of_torch[VERSION] in pins()["nvidia-cuda-nvrtc"]
    assert [name for name in pins() if name.startswith(("nvidia-", "cuda-", "triton"))] == ["nvidia-cuda-nvrtc"]


def write_wheel(directory, version):
    directory.mkdir(parents=True)
    with zipfile.ZipFile(directory / f"torch-{version}-py3-none-any.whl", "w") as wheel:
        about = f"torch-{version}.dist-info"
        wheel.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n")
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{about}/RECORD", "")


@pytest.mark.slow
@pytest.mark.parametrize(("case", "build"), [("reachable", "+cpu"), ("unreachable", ""), ("local", "+local")])
def test_the_cpu_build_is_taken_where_it_can_be_had(tmp_path, case, build):
    """pip is real, and the indexes are on loopback and have empty wheels."""
    write_wheel(tmp_path / "usual/torch", VERSION)
    write_wheel(tmp_path / "cpu/torch", f"{VERSION}+cpu")
    write_wheel(tmp_path / "files", f"{VERSION}+local")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    (site,) = (tmp_path / "venv").glob("lib/*/site-packages")
    (site / "pip").symlink_to(Path(pip.__file__).parent)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, socket.socket() as closed:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1] if case == "unreachable" else server.server_port
        environment = {
            "PATH": os.environ["PATH"],
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_NO_CACHE_DIR": "1",
            "PIP_INDEX_URL": f"http://127.0.0.1:{server.server_port}/usual",
            "PIP_FIND_LINKS": str(tmp_path / "files") if case == "local" else "",
            "MESHMOE_TORCH_INDEX": f"http://127.0.0.1:{port}/cpu",
        }
        command = ["sh", ROOT / ".ci/install-torch", tmp_path / "venv/bin/python"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
        server.shutdown()
    assert [path.name for path in site.glob("torch-*")] == [f"torch-{VERSION}{build}.dist-info"]
    assert ("several GB" in done.stdout) == (case == "unreachable")


def test_the_project_states_one_version_of_python():
    version = (ROOT / ".python-version").read_text().strip()
    assert f"python:{version}-slim" in (ROOT / "docs/deploy/Containerfile").read_text()
    assert f"Python {version}" in (ROOT / "README.md").read_text()


@pytest.fixture
def checkout(tmp_path):
    """The files that make an environment, with an installer that only records its calls."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    for name in ("Makefile", "pyproject.toml", "constraints.txt", ".python-version"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / ".ci/install").write_text("echo installed >>.venv/calls\n")
    return tmp_path


def make_runtime(checkout, python):
    command = ["make", ".venv/runtime", f"PYTHON={python}"]
    return subprocess.run(command, cwd=checkout, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)


def write_program(path, line):
    path.unlink(missing_ok=True)
    path.write_text(f"#!/bin/sh\n{line}\n")
    path.chmod(0o755)


@pytest.mark.slow
@pytest.mark.parametrize("other", ["echo cpython-311", "exit 127"], ids=["another version", "uninstalled"])
def test_make_replaces_only_an_environment_of_another_python(checkout, other):
    for _ in range(2):
        assert make_runtime(checkout, sys.executable).returncode == 0
    assert (checkout / ".venv/calls").read_text() == "installed\n"
    (checkout / ".venv/old").touch()
    write_program(checkout / ".venv/bin/python", other)
    assert make_runtime(checkout, sys.executable).returncode == 0
    assert not (checkout / ".venv/old").exists()
    assert (checkout / ".venv/calls").read_text() == "installed\n"


@pytest.mark.slow
def test_an_environment_of_the_projects_python_stays_when_the_default_is_another(checkout):
    (checkout / ".python-version").write_text(sysconfig.get_python_version())
    assert make_runtime(checkout, sys.executable).returncode == 0
    others = checkout / "others"
    others.mkdir()
    write_program(others / "python3", "echo cpython-313")
    write_program(others / f"python{sysconfig.get_python_version()}", "exit 127")
    environment = {"PATH": f"{others}:{os.environ['PATH']}"}
    (checkout / ".venv/old").touch()
    subprocess.run(["make", ".venv/runtime"], cwd=checkout, env=environment, capture_output=True, check=True)
    assert (checkout / ".venv/old").exists()


def test_a_python_that_is_too_old_is_refused_before_anything_is_deleted(checkout):
    (checkout / ".venv").mkdir()
    (checkout / ".venv/old").touch()
    write_program(checkout / "python3.11", "exit 1")
    done = make_runtime(checkout, checkout / "python3.11")
    assert done.returncode != 0
    assert done.stderr.startswith("Python 3.12 or newer is needed")
    assert (checkout / ".venv/old").exists()


@pytest.mark.soak
def test_an_installation_from_the_git_url_runs_the_demo_and_pulls_a_model(tmp_path_factory):
    """This builds the last commit, and takes the latest libraries from pip's index."""
    home = tmp_path_factory.mktemp("user")
    programs = home / "venv/bin"
    subprocess.run([sys.executable, "-m", "venv", home / "venv"], check=True)
    subprocess.run([programs / "pip", "install", "--quiet", f"git+{ROOT.as_uri()}"], cwd=home, check=True)
    subprocess.run([programs / "meshmoe", "demo"], cwd=home, check=True)  # It fails if a token differs.

    repository = tmp_path_factory.mktemp("hub")
    make_tiny_checkpoint("qwen3_moe", repository)
    target = home / "model"
    with hub_support.open_hub(repository) as hub:
        command = [programs / "meshmoe", *hub_support.arguments(target)]
        subprocess.run(command, cwd=home, env=hub_support.environment(hub, target), check=True)
    assert Checkpoint.open(target).manifest() == Checkpoint.open(repository).manifest()
    shutil.rmtree(home)  # The environment can take several GB.
