"""``--memory`` means the same to a node and to the commands that judge its machine."""

import json
import re
from types import SimpleNamespace

import pytest

from meshmoe.core import resources
from meshmoe.core.files import SETTINGS_VARIABLE, forget_settings
from meshmoe.core.resources import is_memory_limited
from meshmoe.core.system import Memory, system
from meshmoe.core.units import format_size, parse_size
from meshmoe.node.worker import free_share_bytes

GIB = 1 << 30
NODE_BYTES = 400 << 20


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    monkeypatch.setattr(type(system), "memory", lambda _: Memory(64 * GIB, 60 * GIB))
    process = SimpleNamespace(memory_info=lambda: SimpleNamespace(rss=NODE_BYTES))
    monkeypatch.setattr(resources, "psutil", SimpleNamespace(Process=lambda: process))


def test_show_and_doctor_judge_by_the_setting(invoke, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.cli.doctor.check_start", lambda *_, **__: None)
    (tmp_path / "settings.toml").write_text('memory = "1GiB"\n')
    monkeypatch.setenv(SETTINGS_VARIABLE, str(tmp_path / "settings.toml"))
    forget_settings()
    shown = re.search(r"about (.*) beside the trunk", invoke("show").stdout)[1]
    assert 0.7 * (GIB - NODE_BYTES) < parse_size(shown) < GIB - NODE_BYTES
    findings = json.dumps(json.loads(invoke("doctor", "--no-ports", "--json").stdout))
    assert (
        f"{format_size(GIB - NODE_BYTES)} available of {format_size(GIB)}, which is the limit of --memory" in findings
    )
    assert not is_memory_limited()


def test_nodes_on_one_machine_divide_only_the_memory_that_no_limit_has_divided(monkeypatch):
    here = SimpleNamespace(info=SimpleNamespace(endpoints=SimpleNamespace(host="10.0.0.1")))
    peers = SimpleNamespace(node="a", view=SimpleNamespace(nodes=dict.fromkeys("abc", here)))
    assert free_share_bytes(peers) == 20 * GIB
    monkeypatch.setattr(resources, "_limit_bytes", 2 * GIB)
    assert free_share_bytes(peers) == 2 * GIB - NODE_BYTES
