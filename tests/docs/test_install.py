"""The pins, and the choice of torch's build, with real pip and indexes on loopback whose wheels are empty."""

import os
import socket
import subprocess
import sys
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import metadata
from pathlib import Path

import pip
import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).parents[2]
(PIN,) = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if line.startswith("torch==")]
VERSION = PIN.removeprefix("torch==")


def pins():
    lines = (line.partition("#")[0].strip() for line in (ROOT / "constraints.txt").read_text().splitlines())
    return {pin.name: pin.specifier for pin in map(Requirement, filter(None, lines))}


def test_the_pins_admit_the_python_of_debian_12():
    required = {
        name: found.metadata.get("Requires-Python", "")
        for name, versions in pins().items()
        for found in metadata.distributions(name=name)
        if versions.contains(found.version, prereleases=True)
    }
    assert "pytest" in required
    assert {name: python for name, python in required.items() if "3.11.2" not in SpecifierSet(python)} == {}


def test_the_pins_admit_what_the_cuda_build_of_torch_requires():
    nvrtc_of_torch = {"2.13.0": "13.0.88"}  # from the requirements of its cuda-toolkit: add a new torch's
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
