"""Limits of containers and services, from files as the kernel writes them."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from meshmoe.core import resources
from meshmoe.core.resources import limit_memory, memory
from meshmoe.core.system import linux

GIB = 1 << 30


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with 64 GiB, 50 of them available, and 8 processors; files are added by each test."""
    machine = SimpleNamespace(total=64 * GIB, available=50 * GIB)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: machine)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    monkeypatch.setattr(linux, "_PROC", tmp_path)
    return tmp_path


def mount(kernel: Path, kind: str, root: str, options: str = "rw") -> Path:
    where = kernel / f"mounted-{options}"
    where.mkdir()
    with (kernel / "mountinfo").open("a") as file:
        file.write(f"30 20 0:26 {root} {where} rw,nosuid - {kind} cgroup {options}\n")
    return where


def write(group: Path, **files: object) -> None:
    group.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (group / name.replace("__", ".")).write_text(f"{content}\n")


def test_a_machine_without_limits(kernel: Path) -> None:
    assert resources.memory() == (64 * GIB, 50 * GIB)
    assert resources.cores() == 8


def test_what_processes_have_mapped_is_taken(kernel: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "_PROC", kernel / "self")
    (kernel / "meminfo").write_text("MemTotal: 67108864 kB\nMapped:    10485760 kB\n")
    assert resources.memory() == (64 * GIB, 40 * GIB)


def test_version_2_goes_by_the_tightest_of_all_groups_around_the_process(kernel: Path) -> None:
    top = mount(kernel, "cgroup2", "/")
    (kernel / "cgroup").write_text("0::/user.slice/node.service\n")
    inner = top / "user.slice" / "node.service"
    write(inner, memory__max="max", memory__high=6 * GIB, memory__current=3 * GIB, cpu__max="max 100000")
    (inner / "memory.stat").write_text(
        f"anon {GIB}\nactive_file {GIB}\ninactive_file {GIB}\nslab_reclaimable 0\nfile_mapped {GIB // 2}\n"
    )
    write(top / "user.slice", memory__max=8 * GIB, memory__current=7 * GIB, cpu__max="250000 100000")
    assert resources.memory() == (6 * GIB, GIB), "what the whole slice has left is less than what the service has"
    assert resources.cores() == 2, "a third thread would have half a processor"


@pytest.mark.parametrize(("root", "own"), [("/docker/ab12", "/docker/ab12"), ("/", "/docker/ab12"), ("/", "/")])
def test_version_1_in_a_container_whose_own_group_is_what_is_mounted(kernel: Path, root: str, own: str) -> None:
    memory, cpu = (mount(kernel, "cgroup", root, f"rw,{name}") for name in ("memory", "cpu,cpuacct"))
    (kernel / "cgroup").write_text(f"5:memory:{own}\n4:cpu,cpuacct:{own}\n1:name=systemd:{own}\n")
    write(
        memory, memory__limit_in_bytes=GIB, memory__usage_in_bytes=GIB, memory__stat=f"total_inactive_file {GIB // 4}"
    )
    write(cpu, cpu__cfs_quota_us=50_000, cpu__cfs_period_us=100_000)
    assert resources.memory() == (GIB, GIB // 4)
    assert resources.cores() == 1, "there is always one"


def test_version_1_without_limits(kernel: Path) -> None:
    memory, cpu = (mount(kernel, "cgroup", "/", f"rw,{name}") for name in ("memory", "cpu"))
    (kernel / "cgroup").write_text("5:memory:/\n4:cpu:/\n")
    write(memory, memory__limit_in_bytes=9223372036854771712, memory__usage_in_bytes=GIB, memory__stat="cache 0")
    write(cpu, cpu__cfs_quota_us=-1, cpu__cfs_period_us=100_000)
    assert resources.memory() == (64 * GIB, 50 * GIB)
    assert resources.cores() == 8


@pytest.mark.parametrize(
    ("cores", "name"),
    [
        (["model name\t: Intel(R) N100"] * 2, "Intel(R) N100"),
        (["CPU implementer\t: 0x41\nCPU part\t: 0xd0b"] * 2, "ARM 0x41 0xd0b"),
        ([f"CPU implementer\t: 0x41\nCPU part\t: {part}" for part in ("0xd05", "0xd0b")], "ARM 0x41 0xd05 0xd0b"),
        (["isa\t: rv64imafdc"], ""),
    ],
    ids=["x86", "Raspberry Pi 5", "two kinds of core", "unknown"],
)
def test_a_cpu_is_named_by_its_model_or_else_its_part_numbers(
    kernel: Path, monkeypatch: pytest.MonkeyPatch, cores: list[str], name: str
) -> None:
    monkeypatch.setattr(linux, "_PROC", kernel / "self")
    (kernel / "cpuinfo").write_text("".join(f"processor\t: {at}\n{core}\n\n" for at, core in enumerate(cores)))
    assert linux.Linux().cpu_name() == name


def test_this_machine() -> None:
    found = resources.memory()
    assert 0 < found.available_bytes <= found.total_bytes
    assert 1 <= resources.cores() <= (os.cpu_count() or 1)


def test_an_address_of_a_link_is_looked_for_on_each(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "net").mkdir()
    (tmp_path / "net" / "if_inet6").write_text(
        "00000000000000000000000000000001 01 80 10 80       lo\n"
        "fe800000000000000042acfffe110002 02 40 20 80     eth0\n"
        "fe800000000000000042acfffe110003 05 40 20 80    wlan0\n"
    )
    monkeypatch.setattr(linux, "_PROC", tmp_path)
    assert resources.with_zone("fe80::7") == ["fe80::7%eth0", "fe80::7%wlan0"]
    for host in ("fe80::7%eth1", "fd00::7", "192.168.1.7", "desk"):
        assert resources.with_zone(host) == [host]


def test_the_carve_out_is_that_of_the_named_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "_PCI_DEVICES", tmp_path)
    for slot, product, size_bytes in (("0000:03:00.0", "0x744c", 24 * GIB), ("0000:c5:00.0", "0x1586", 64 * GIB)):
        (tmp_path / slot).mkdir()
        for name, text in {"vendor": "0x1002", "device": product, "mem_info_vram_total": size_bytes}.items():
            (tmp_path / slot / name).write_text(f"{text}\n")
    assert linux.Linux().gpu_carve_out_bytes(0x1002, 0x1586) == 64 * GIB
    assert linux.Linux().gpu_carve_out_bytes(0x8086, 0x1586) == 0


def test_reading_ahead_reads_where_the_kernel_rejects_the_advice(tmp_path, monkeypatch):
    file = tmp_path / "weights"
    file.write_bytes(bytes(1 << 20))
    system = linux.Linux()
    read_bytes = []
    monkeypatch.setattr(linux, "_MADV_POPULATE_READ", 9999)
    monkeypatch.setattr(system, "read_into_at", lambda _descriptor, buffer, _at: read_bytes.append(len(buffer)))
    with file.open("rb") as opened:
        system.prefetch(opened.fileno(), 0, 1 << 20)
    assert sum(read_bytes) == 1 << 20


def test_a_limit_counts_what_the_process_has_taken():
    limit_bytes = psutil.Process().memory_info().rss + (64 << 20)
    limit_memory(limit_bytes)
    try:
        limited = memory()
    finally:
        limit_memory(None)
    assert limited.total_bytes == limit_bytes < memory().total_bytes
    assert limited.available_bytes < 128 << 20
