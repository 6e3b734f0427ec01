"""What ships beside the command works as it ships: the unit for systemd, the container's recipe, the wheel."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from click.testing import CliRunner
from packaging.version import Version

from meshmoe.cli.main import cli
from meshmoe.cli.setup import unit_for
from meshmoe.native.build import _compiler, kinds_of, machine
from tests.docs.command_checks import check

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "docs" / "deploy"
UNIT = DEPLOY / "meshmoe.service"

# A user's systemd, with a /run of its own so that it takes this box for one that it has started.
_BOOT = r"""
mount -t tmpfs tmpfs /run && mkdir -p /run/systemd/system && mkdir -m 700 /run/user /run/user/0 || exit 77
export HOME=$1 XDG_RUNTIME_DIR=/run/user/0 XDG_DATA_HOME=$1/.local/share
unset DBUS_SESSION_BUS_ADDRESS XDG_CONFIG_HOME XDG_STATE_HOME
timeout 120 /lib/systemd/systemd --user > "$1/log" 2>&1 & manager=$!
trap 'kill $manager; wait $manager' EXIT
for _ in $(seq 100); do [ -S /run/user/0/systemd/private ] && break; sleep 0.1; done
[ -S /run/user/0/systemd/private ] || exit 77
systemctl --user --quiet enable --now meshmoe || exit 1
ask="import httpx2; print(httpx2.Client(transport=httpx2.HTTPTransport(uds='/run/user/0/meshmoe/meshmoe.sock'))"
for _ in $(seq 200); do
  "$2" -c "$ask.get('http://node/health').status_code)" 2> /dev/null | grep -q 200 && break; sleep 0.3
done
systemctl --user is-active meshmoe; systemctl --user stop meshmoe
systemctl --user show meshmoe -p Result -p ExecMainStatus -p NRestarts | sort
"""


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_finds_nothing_to_say_about_the_unit(tmp_path: Path) -> None:
    for scope in ("--user", "--system"):
        done = subprocess.run(
            ["systemd-analyze", "verify", scope, str(UNIT)],
            env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path)},
            capture_output=True,
            text=True,
        )
        assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_the_unit_names_a_command_that_exists_and_ends_before_a_shutdown_does() -> None:
    service = dict(re.findall(r"^(\w+)=(.*)$", UNIT.read_text(encoding="utf-8"), re.MULTILINE))
    assert service["ExecStart"].startswith("/usr/bin/env meshmoe ")
    check(service["ExecStart"].removeprefix("/usr/bin/env ").replace(" $MESHMOE_FLAGS", ""))
    assert int(service["TimeoutStopSec"]) < 120, "TimeoutStopSec of user@.service"


@pytest.mark.slow
@pytest.mark.mesh
@pytest.mark.skipif(os.getuid() != 0 or not Path("/lib/systemd/systemd").exists(), reason="needs root and systemd")
def test_a_node_runs_as_a_service(tmp_path: Path) -> None:
    command = tmp_path / "some where" / "meshmoe"
    command.parent.mkdir()
    command.write_text(f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m meshmoe.cli.main "$@"\n')
    command.chmod(0o755)
    units = tmp_path / ".local/share/systemd/user"
    units.mkdir(parents=True)
    (units / "meshmoe.service").write_text(unit_for(command))
    (tmp_path / ".config").mkdir()
    flags = "--no-discovery --listen 127.0.0.1:0 --decode generic"
    (tmp_path / ".config/meshmoe.env").write_text(f'MESHMOE_FLAGS="{flags}"\n')
    boot = ["unshare", "--mount", "--propagation", "private", "bash", "-c", _BOOT, "boot", str(tmp_path)]
    done = subprocess.run([*boot, sys.executable], capture_output=True, text=True, timeout=150)
    if done.returncode == 77:
        pytest.skip("no systemd can be started here")
    assert done.stdout.split() == ["active", "ExecMainStatus=0", "NRestarts=0", "Result=success"], done.stderr


def test_the_container() -> None:
    text = (DEPLOY / "Containerfile").read_text(encoding="utf-8").replace("\\\n", " ")
    steps = dict(re.findall(r"^(ENTRYPOINT|STOPSIGNAL|USER|VOLUME|EXPOSE|ENV) +(.*)$", text, re.MULTILINE))
    check(" ".join(json.loads(steps["ENTRYPOINT"])))
    assert steps["STOPSIGNAL"] == "SIGTERM"
    assert steps["EXPOSE"] == "7336 7337 7338 7339"
    assert "USER" not in steps, "a user of the image's own cannot give its socket to the user of the box"
    (version,) = re.findall(r"torch==(\S+)", text)
    assert f"torch=={version}" in (ROOT / "constraints.txt").read_text()


@pytest.mark.parametrize(("status", "code"), [(200, 0), (503, 1)])
def test_the_containers_health_check(tmp_path: Path, status: int, code: int) -> None:
    text = (DEPLOY / "Containerfile").read_text(encoding="utf-8")
    health = json.loads(re.search(r"HEALTHCHECK .*CMD (\[.*\])", text)[1])  # type: ignore[index]
    path = str(tmp_path / "s")
    answer = f"HTTP/1.1 {status} x\r\n\r\n".encode()
    with socket.socket(socket.AF_UNIX) as door:
        door.bind(path)
        door.listen()
        asking = subprocess.Popen([sys.executable, *health[1:]], env={**os.environ, "MESHMOE_SOCKET": path})
        with door.accept()[0] as one:
            assert one.recv(99).startswith(b"GET /health HTTP/1.0\r\n")
            one.sendall(answer)
        assert asking.wait() == code


@pytest.mark.slow
def test_what_the_container_is_given_makes_a_whole_wheel(tmp_path: Path) -> None:
    """The ignore file names what the image is made of; what is installed from it needs no checkout."""
    given = [line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")]
    for name in given:
        source, target = ROOT / name, tmp_path / "src" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
        elif source.exists():
            shutil.copy(source, target)
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    # Preprocessing finds a missing source; tests/native/test_processors.py compiles every variant in full.
    environment = os.environ | {"CC": shlex.join([*_compiler(None), "-E"])}
    subprocess.run(build, cwd=tmp_path / "src", env=environment, check=True, capture_output=True)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as packed:
        names = set(packed.namelist())
        assert packed.read("meshmoe/version.txt").decode().strip() == wheel.name.split("-")[1]
    ours = [*(ROOT / "meshmoe").rglob("*.py"), *(ROOT / "meshmoe").rglob("*.[ch]")]
    ours += [*(ROOT / "meshmoe/model/bundled/edge-12m").iterdir()]
    data = [*(ROOT / "nodes").iterdir(), *(ROOT / "topology").iterdir(), UNIT]
    assert {str(path.relative_to(ROOT)) for path in ours} <= names
    assert {f"meshmoe/data/{path.relative_to(ROOT)}" for path in data} <= names
    libraries = sorted(Path(name).name.partition("-")[0] for name in names if name.endswith(".so"))
    assert libraries == sorted(kinds_of(machine())), "a library for each kind of processor"


@pytest.mark.slow
def test_every_commit_has_a_newer_version_even_in_a_shallow_clone(tmp_path: Path) -> None:
    origin = tmp_path / "origin"
    origin.mkdir()
    for name in ("pyproject.toml", "hatch_version.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, origin)

    def git(*arguments: str, date: str = "2027-01-02T03:04:05Z") -> None:
        identity = ["-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
        environment = os.environ | {"GIT_COMMITTER_DATE": date}
        subprocess.run(["git", *identity, *arguments], cwd=origin, env=environment, check=True, capture_output=True)

    def version(directory: Path) -> Version:
        return Version(
            subprocess.check_output([sys.executable, "-m", "hatchling", "version"], cwd=directory, text=True)
        )

    without_git = version(origin)
    git("init")
    git("add", ".")
    git("commit", "-m", "first")
    first = version(origin)
    git("commit", "--allow-empty", "-m", "second", date="2027-01-01T23:00:00-05:00")
    git("clone", "--depth=1", origin.as_uri(), str(tmp_path / "shallow"))
    assert first.public == "0.2.20270102030405"
    assert Version("0.1.0") < without_git < first < version(origin) == version(tmp_path / "shallow")
    git("tag", "v0.3")
    assert version(origin) == version(tmp_path / "shallow")
    unpacked = shutil.copytree(tmp_path / "shallow", origin / "unpacked", ignore=shutil.ignore_patterns(".git"))
    assert version(unpacked) == without_git, "the repository around it is somebody else's"


def test_setup_can_be_undone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    written = CliRunner().invoke(cli, ["setup"]).stdout.splitlines()
    enabled = tmp_path / "config/systemd/user/default.target.wants/meshmoe.service"
    enabled.parent.mkdir(parents=True)
    enabled.symlink_to(written[0])
    other = tmp_path / "share/man/man1/other.1"
    other.touch()
    done = CliRunner().invoke(cli, ["setup", "--remove"])
    assert (done.exit_code, sorted(done.stdout.splitlines())) == (0, sorted([*written, str(enabled)]))
    assert [path for path in tmp_path.rglob("*") if not path.is_dir()] == [other]
    again = CliRunner().invoke(cli, ["setup", "--remove"])
    assert (again.exit_code, again.stdout) == (0, "")


def test_setup_puts_everything_where_programs_look(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["/opt/100% mesh/bin/meshmoe", "setup"])
    done = CliRunner().invoke(cli, ["setup"])
    assert done.exit_code == 0, done.output
    assert "start a node with `meshmoe start`" in done.stderr
    written = [Path(line).relative_to(tmp_path) for line in done.stdout.splitlines()]
    assert all((tmp_path / path).stat().st_size for path in written)
    unit = (tmp_path / "systemd/user/meshmoe.service").read_text()
    assert 'Environment="PATH=/opt/100%% mesh/bin:%h/.local/bin:' in unit
    assert "complete" in (tmp_path / "bash-completion/completions/meshmoe").read_text()
    assert (tmp_path / "zsh/site-functions/_meshmoe").read_text().startswith("#compdef meshmoe")
    page = (tmp_path / "man/man1/meshmoe.1").read_text()
    assert ".SH MESHMOE JOIN" in page
    assert "\\-\\-erase" in page, "of meshmoe disk"
