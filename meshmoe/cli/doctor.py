"""``meshmoe doctor``: diagnose problems with this machine or its mesh, and suggest fixes.

Each check is a function that returns findings, and changes nothing but caches. A finding is a failure only if a start
or a request would fail, which `meshmoe.cli.starting.checks` and the running node decide. Anything else is a note.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.starting.checks", "trio"]

import os
import platform
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Literal

import click
import msgspec
import psutil
import trio
from rich.console import Console

from meshmoe import __version__
from meshmoe.cli.advice import addressed
from meshmoe.cli.client import NodeClient
from meshmoe.cli.failures import import_node
from meshmoe.cli.join_options import join_parameters
from meshmoe.cli.manage.served import status_if_running
from meshmoe.cli.options import socket_option
from meshmoe.cli.settings.schema import checked_settings
from meshmoe.cli.starting.checks import check_start
from meshmoe.cli.starting.upgrades import RESTART_ADVICE
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import cache_dir, check_length, settings_path, storage_dir, user_dir
from meshmoe.core.process.starting import crash_log
from meshmoe.core.resources import DESCRIPTORS_MIN, NODE_BYTES_MIN, descriptor_limit, is_memory_limited, memory
from meshmoe.core.system import InterfaceKind, UserDir, system
from meshmoe.core.tcp import has_listener
from meshmoe.core.units import format_size
from meshmoe.memory.needs import MemoryOffer
from meshmoe.native.cuda import CudaGpu, gpu_count
from meshmoe.native.gpu import RESERVE_BYTES_MIN, GpuError
from meshmoe.native.vulkan import api as vulkan_api
from meshmoe.native.vulkan.device import VulkanGpu
from meshmoe.network.addresses import everywhere, local_addresses
from meshmoe.state.settings import DEFAULT_PORT, auto_threads_max
from meshmoe.status.findings import findings_of
from meshmoe.status.health import health_of
from meshmoe.status.schema import DIRECT, NodeStatus, PeerStatus
from meshmoe.status.slowdowns import paging_note

_MARKS = {"ok": ("ok  ", "green"), "note": ("note", "yellow"), "fail": ("FAIL", "bold red")}


_MEMORY_BYTES_MIN = 768 << 20
DISK_BYTES_MIN = 1 << 30
_FILES_MIN = 1024
"""A node with 50 peers uses about 500 file descriptors."""

_PLACE_ADVICE = {
    "state": "fix its owner or permissions, set $XDG_STATE_HOME, or pass another directory to `meshmoe join --state`",
    "cache": "`meshmoe join` will use its state directory; fix the owner or permissions, or set $XDG_CACHE_HOME",
    "socket": "fix its owner or permissions, or choose another path with --socket",
}

_START_ADVICE = "start one with `meshmoe join`"

_GPU = "gpu"

_CONNECT_S_MAX = 1.5
PROBE_BYTES = 6000
"""Enough for several full-size Ethernet packets."""
_RTT_MS_SLOW = 50.0
_WIDE = ("avx512f", "avx2", "asimd")
_BF16 = ("amx_bf16", "avx512_bf16", "bf16")

_DEFAULT_PORTS = range(DEFAULT_PORT - 1, DEFAULT_PORT + 3)
"""The port for groups, and those of the three lanes."""


@click.command()
@click.option(
    "--ports/--no-ports", default=True, help="Check that the peers' ports are reachable and the default ones are free."
)
@click.option(
    "--self-test",
    is_flag=True,
    help="Compare this machine's arithmetic with recorded results, and run a temporary mesh of two nodes in which one "
    "is killed. Takes up to two minutes.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the findings as JSON.")
@socket_option
def doctor(ports: bool, as_json: bool, socket_path: Path, self_test: bool) -> None:
    """Check this machine, its node and its mesh, and suggest fixes.

    The exit code is 1 if `meshmoe join` would not start with the stored settings, or if the node refuses requests.

    \b
      meshmoe doctor               run it before the first start, or to troubleshoot
      meshmoe doctor --self-test   test this machine, and print a report for bug reports
      meshmoe doctor --json        print the findings for a monitoring system
    """
    findings: list[Finding] = []

    def add(finding: Finding) -> None:
        findings.append(finding)
        if not as_json:
            show_finding(finding)

    if self_test:
        _self_test(add)
    else:
        for finding in machine_findings(socket_path, ports=ports):
            add(finding)
        can_start = all(finding.state != "fail" for finding in findings)
        of_mesh = list(_mesh_findings(socket_path, ports=ports))
        if can_start:
            has_node = of_mesh[0].advice != _START_ADVICE and crash_log(socket_path) is None
            add(_start(socket_path, has_node=has_node, ports=ports))
        for finding in of_mesh:
            add(finding)
    if as_json:
        sys.stdout.write(msgspec.json.encode(findings).decode() + "\n")
    if any(finding.state == "fail" for finding in findings):
        sys.exit(1)


def anonymous_machine_findings() -> list[Finding]:
    """Describe the machine without its names or addresses, for a report that may be published."""
    return [Finding("system", "ok", platform.platform()), _software(), _cpu(), *_gpus(), _memory()]


def _self_test(add: Callable[[Finding], None]) -> None:
    """Describe the machine, and then test it."""
    began_s = time.perf_counter()
    for finding in (*anonymous_machine_findings(), _files()):
        add(finding)

    import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
    from meshmoe.lab.self_test import self_test

    failed: list[str] = []

    def report(what: str, passed: bool, words: str) -> None:
        failed.extend([] if passed else [what])
        add(Finding(what, "ok" if passed else "fail", words))

    trio.run(self_test, report)
    took = f"{time.perf_counter() - began_s:.0f} s"
    if failed:
        advice = "do not add this machine to a mesh, and paste this report into a bug report"
        add(Finding("self-test", "fail", f"failed after {took}", advice))
    else:
        add(Finding("self-test", "ok", f"passed in {took}"))


def show_finding(finding: Finding, adapt: Callable[[str], str] = addressed) -> None:
    """Print a finding to standard output. By default, the commands that it advises are adapted to this machine."""
    console = Console(highlight=False, soft_wrap=True)
    mark, style = _MARKS[finding.state]
    console.print(f"[{style}]{mark}[/]", end="  ")
    console.print(f"{finding.what}: {adapt(finding.text)}", markup=False)
    if finding.advice:
        advice = adapt(finding.advice)
        console.print(f"      {advice}", markup=False, style="dim" if finding.state == "ok" else None)


class Finding(msgspec.Struct):
    """The result of one check. A ``note`` is worth knowing, and a ``fail`` must be fixed; ``advice`` says how."""

    what: str
    state: Literal["ok", "note", "fail"]
    text: str
    advice: str = ""


def machine_findings(socket_path: Path, *, ports: bool) -> Iterator[Finding]:
    """Run the checks that need no running node. With ``ports``, also try to listen on the default ports."""
    yield _software()
    yield _cpu()
    yield from _gpus()
    yield _memory(socket_path)
    yield from _settings()
    yield from _directories(socket_path)
    yield _files()
    yield _clock()
    yield _network()
    if ports:
        yield _own_ports()
    if (advice := system.firewall_advice(_DEFAULT_PORTS)) is not None:
        yield Finding("firewall", "note", "other machines may be unable to join through this one", advice)


def _mesh_findings(socket_path: Path, *, ports: bool) -> Iterator[Finding]:
    """Check what this machine's node reports about itself and its mesh. With ``ports``, also connect to each peer."""
    try:
        status = NodeClient(socket_path).status()
    except MeshmoeError as error:
        problem, _, advice = str(error).partition(": ")
        if advice.startswith(_START_ADVICE):
            yield Finding("node", "note", problem, _START_ADVICE)
        else:  # there is a node, which is still starting or does not answer
            yield Finding("node", "fail", str(error))
        return
    yield _node(status)
    for finding in findings_of(status):
        if finding.level != "info":
            yield Finding(finding.topic.lower(), "note", finding.text)
    for peer in status.peers:
        if not peer.is_self and peer.state not in ("dead", "left"):
            yield _peer(peer, ports=ports)


def _start(socket_path: Path, *, has_node: bool, ports: bool) -> Finding:
    try:
        check_start(socket_path, has_node=has_node, ports=ports)
    except (MeshmoeError, click.ClickException, OSError) as error:
        return Finding("start", "fail", f"`meshmoe join` would fail: {error}")
    return Finding("start", "ok", "the settings are valid" if has_node else "`meshmoe join` passes its checks")


def _software() -> Finding:
    found = {"python": platform.python_version(), "meshmoe": __version__}
    for package in ("torch", "transformers", "pyzmq"):
        try:
            found[package] = version(package)
        except PackageNotFoundError:
            return Finding("software", "fail", f"{package} is not installed", "install meshmoe again")
    return Finding("software", "ok", ", ".join(f"{name} {number}" for name, number in found.items()))


def _cpu() -> Finding:
    flags = system.cpu_flags()
    if not flags:
        return Finding("cpu", "note", platform.machine(), "its features cannot be detected on this system")
    wide = next((flag for flag in _WIDE if flag in flags), None)
    bf16 = next((flag for flag in _BF16 if flag in flags), None)
    words = f"{platform.machine()}, {auto_threads_max()} compute threads by default, "
    words += f"{wide or 'no wide vectors'}, {bf16 or 'bf16 through float32'}"
    advice = "" if wide else "decoding will be several times slower than on a CPU with AVX2 or NEON"
    return Finding("cpu", "ok" if wide else "note", words, advice)


def _gpus() -> Iterator[Finding]:
    found = list[Finding]()
    none = None
    try:
        found += map(_cuda_gpu, range(max(1, gpu_count())))
    except GpuError as error:
        none = Finding(_GPU, "ok" if error.no_gpu else "note", f"none: {error}")
    found += _vulkan_gpus(without_nvidia=any(finding.state == "ok" for finding in found))
    if none is not None and not found and none.state == "ok":
        yield Finding(_GPU, "ok", "none: neither CUDA nor Vulkan finds a GPU")
    elif none is not None and none.state != "ok":
        yield none
    yield from found


def _cuda_gpu(number: int) -> Finding:
    try:
        return _gpu(CudaGpu(number))
    except GpuError as error:
        return Finding(_GPU, "note", f"number {number}, not used", str(error))


def _vulkan_gpus(*, without_nvidia: bool) -> Iterator[Finding]:
    try:
        adapters = vulkan_api.adapters()
    except GpuError as error:
        if not error.no_gpu:
            yield Finding(_GPU, "note", "Vulkan is not used", str(error))
        return
    for adapter in adapters:
        if adapter.kind == "software" or (without_nvidia and adapter.properties.vendor == vulkan_api.NVIDIA):
            continue
        try:
            yield _gpu(VulkanGpu(adapter))
        except MeshmoeError as error:
            yield Finding(_GPU, "note", f"{adapter.name} (Vulkan), not used", str(error))


def _gpu(gpu: CudaGpu | VulkanGpu) -> Finding:
    """Check a GPU as a starting node does: compile a kernel, load it, and probe its arithmetic."""
    from meshmoe.native import gpu_probe  # it imports numpy, which only a machine with a GPU should wait for

    words = gpu.name
    try:
        free_bytes = gpu.free_bytes()
        words += f", {format_size(free_bytes)} free of {format_size(gpu.memory_bytes)}"
        if isinstance(gpu, CudaGpu):
            words += f" at {gpu.rate_bytes_per_s() / 1e9:,.0f} GB/s"
        gpu_probe.load_probe(gpu)
        wrong = [] if gpu_probe.is_self_test_off() else gpu_probe.inexact_operations(gpu)
    except GpuError as error:
        return Finding(_GPU, "note", f"{words}, not used", str(error))
    if wrong:
        return Finding(_GPU, "note", f"{words}, not used", f"its bits differ from the CPU's in {', '.join(wrong)}")
    if problems := gpu_probe.known_problems(gpu):
        return Finding(_GPU, "note", words, problems[0])
    if free_bytes <= RESERVE_BYTES_MIN:
        advice = f"a node that starts now cannot use it, because {format_size(RESERVE_BYTES_MIN)} must stay free"
        return Finding(_GPU, "note", words, f"{advice}: stop the programs that use its memory")
    if gpu.integrated:
        words += ", shared with the CPU"
        if isinstance(gpu, VulkanGpu) and not vulkan_api.is_worth_using(gpu.adapter):
            return Finding(
                _GPU, "note", words, "it may be slower than the CPU, and is used only with `--device vulkan`"
            )
    advice = f"its self-test is off ({gpu_probe.SELF_TEST_VARIABLE})" if gpu_probe.is_self_test_off() else ""
    return Finding(_GPU, "ok", words, advice)


def _memory(socket_path: Path | None = None) -> Finding:
    """Describe the memory of the node that runs at a socket, or else of one that would start now."""
    if is_memory_limited():
        import_node()
    total_bytes, free_bytes = memory()
    with suppress(MeshmoeError):
        status = None if socket_path is None else status_if_running(socket_path)
        if status is not None and status.peers and (own := status.peers[0]).memory_offer is not None:
            total_bytes = own.ram_bytes
            free_bytes = own.memory_offer.free_bytes
    words = f"{format_size(free_bytes)} available of {format_size(total_bytes)}"
    if total_bytes < system.memory().total_bytes:
        words += ", which is the limit of --memory"
    elif total_bytes < psutil.virtual_memory().total:
        words += ", which is the limit of this container or service"
    words += f"; experts can use {format_size(MemoryOffer(free_bytes).usable_bytes)} minus the size of the trunk"
    if free_bytes < _MEMORY_BYTES_MIN:
        advice = f"stop other programs, or raise the limit; torch alone takes {format_size(NODE_BYTES_MIN)}"
        return Finding("memory", "fail" if total_bytes < NODE_BYTES_MIN else "note", words, advice)
    return Finding("memory", "ok", words)


def _settings() -> Iterator[Finding]:
    try:
        if checked_settings(join_parameters()):
            yield Finding("settings", "ok", str(settings_path()))
    except ConfigError as error:
        yield Finding("settings", "fail", str(error))


def _directories(socket_path: Path) -> Iterator[Finding]:
    try:
        check_length(socket_path)
    except ConfigError as error:
        yield Finding("socket", "fail", str(error))
    kinds: tuple[UserDir | None, ...] = ("state", "cache", None)
    for kind in kinds:
        what = kind or "socket"
        try:
            path = user_dir(kind) if kind else socket_path.parent
            if kind == "cache" and storage_dir() is not None:
                path = cache_dir()
        except ConfigError as error:
            yield Finding(what, "note", str(error), _PLACE_ADVICE[what])
            continue
        there = path
        while not there.exists() and there != there.parent:
            there = there.parent
        if not os.access(there, os.W_OK | os.X_OK):
            yield Finding(what, "note", f"{path} cannot be written", _PLACE_ADVICE[what])
            continue
        free = shutil.disk_usage(there).free
        short = what == "state" and free < DISK_BYTES_MIN
        words = f"{path}, {format_size(free)} free"
        advice = "fetched weights are stored there: free some disk space, or use --state" if short else ""
        yield Finding(what, "note" if short else "ok", words, advice)


def _files() -> Finding:
    most = descriptor_limit()
    if most < _FILES_MIN:
        advice = "enough for a small mesh only: " if most >= DESCRIPTORS_MIN else ""
        advice += "raise the hard limit (`ulimit -Hn`, LimitNOFILE= of a service, --ulimit nofile= of a container)"
        return Finding("open files", "note" if most >= DESCRIPTORS_MIN else "fail", f"at most {most}", advice)
    return Finding("open files", "ok", f"at most {most}")


def _clock() -> Finding:
    now = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    if time.gmtime().tm_year < 2025:
        return Finding("clock", "note", now, "set the clock: generations and tokens depend on it")
    synchronized = system.is_clock_synchronized()
    if synchronized is None:
        return Finding("clock", "note", now, "this system does not report whether the clock is synchronized")
    if not synchronized:
        advice = "not synchronized: run an NTP client (chrony, systemd-timesyncd), because tokens expire by this clock"
        return Finding("clock", "note", now, advice)
    return Finding("clock", "ok", f"{now}, synchronized by NTP")


def _network() -> Finding:
    found = [address for address in local_addresses() if address.is_v4 or everywhere() == "::"]
    if not found:
        advice = "until this machine has a network address, only nodes that run on it can join"
        return Finding("network", "note", "no address but loopback", advice)
    hosts = [address.host for address in found if address.way is not InterfaceKind.INSIDE] or [found[0].host]
    several = "peers receive all of these and use one that works; --advertise sets another" if len(hosts) > 1 else ""
    return Finding("network", "ok", ", ".join(hosts), several)


def _own_ports() -> Finding:
    taken = []
    for port in _DEFAULT_PORTS:
        with socket.socket() as probe:
            system.prepare_listener(probe)
            try:
                if has_listener("0.0.0.0", port):
                    taken.append(str(port))
                else:
                    probe.bind(("0.0.0.0", port))
            except OSError:
                taken.append(str(port))
    span = f"{_DEFAULT_PORTS[0]} to {_DEFAULT_PORTS[-1]}"
    if taken:
        advice = "that is expected if a node runs here; otherwise choose other ports with --listen"
        return Finding("ports", "note", f"{', '.join(taken)} of {span} in use", advice)
    return Finding("ports", "ok", f"{span} are free; one machine of a mesh must have them open")


def _node(status: NodeStatus) -> Finding:
    """Report the node's own answer to whether it would serve a request, which ``/health`` gives too."""
    health = health_of(status)
    advice = "add a machine, or raise --capacity" if paging_note(status) else ""
    if status.software != __version__:
        advice = f"it runs meshmoe {status.software}, this command is {__version__}: {RESTART_ADVICE}"
    words = f"{status.node}, up {status.uptime_s:.0f} s, is {health.text}"
    if not status.serving.ready:
        return Finding("node", "fail", words, advice)
    return Finding("node", "note" if advice or health.level != "info" else "ok", words, advice)


def _peer(peer: PeerStatus, *, ports: bool) -> Finding:
    """Check the link to a running peer."""
    rtt = "" if peer.rtt_ms is None else f", {peer.rtt_ms:.1f} ms"
    words = f"{peer.state} at {peer.address}{rtt}, meshmoe {peer.software or '?'}"
    if peer.connection not in ("", DIRECT):
        words += f"; it cannot be dialed, which does no harm (connection: {peer.connection})"
    elif ports:
        closed = closed_ports(peer.address)
        if closed:
            advice = "open them on that machine, or open this machine's ports"
            advice += f"; {system.no_route_advice}" if system.no_route_advice else ""
            return Finding(peer.node, "note", f"{words}; cannot reach port {', '.join(map(str, closed))}", advice)
        if loses_large_packets(peer.address):
            advice = "set the right MTU for the tunnel or VPN on both machines, or let ICMP through the firewalls"
            return Finding(peer.node, "note", f"{words}; small packets pass, large ones get lost", advice)
    if peer.state == "suspect":
        return Finding(peer.node, "note", words, "it has not answered lately: it may be busy, asleep or unreachable")
    if peer.rtt_ms is not None and peer.rtt_ms > _RTT_MS_SLOW:
        advice = "a slow link, which delays every round trip; `--membership wan` suits it"
        return Finding(peer.node, "note", words, advice)
    return Finding(peer.node, "ok", words)


def closed_ports(address: str) -> list[int]:
    """Return those of a node's three ports (control, data and bulk) that cannot be reached from here.

    The ports are consecutive by default. If the node does not use the default port, only its control port is tried.
    """
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    control = int(port)
    lanes = range(control, control + 3) if control == DEFAULT_PORT else range(control, control + 1)
    closed = []
    for lane in lanes:
        try:
            socket.create_connection((host, lane), _CONNECT_S_MAX).close()
        except OSError:
            closed.append(lane)
    return closed


def loses_large_packets(address: str) -> bool:
    """Return whether a node accepts connections but its kernel never acknowledges full-size packets."""
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), _CONNECT_S_MAX) as probe:
            probe.sendall(bytes(PROBE_BYTES))
            for _ in range(20):
                time.sleep(_CONNECT_S_MAX / 20)
                waiting = system.unacknowledged_bytes(probe)
                if not waiting or probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    return False
            return True
    except OSError:  # the peer read the data and closed the connection
        return False
