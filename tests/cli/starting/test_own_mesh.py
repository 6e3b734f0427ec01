"""A start never leaves its mesh unasked."""

import os
from types import SimpleNamespace

import msgspec
import pytest
import trio
from rich.console import Console

from meshmoe.cli import serve
from meshmoe.cli.join import join
from meshmoe.cli.join_options import dry_run
from meshmoe.cli.starting import own_mesh
from meshmoe.core.errors import ConfigError, JoinError
from meshmoe.core.files import forget_settings
from meshmoe.core.token import Contact
from meshmoe.mesh.gossip.whereabouts import MemberRecord, Standing
from meshmoe.state.paths import MESH_FILE, ROSTER_FILE, own_state, state_dir


@pytest.fixture
def socket(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "m.sock"))
    return tmp_path / "m.sock"


def started(state, at_s, **flags):
    state.mkdir(parents=True, exist_ok=True)
    (state / MESH_FILE).touch()
    (state / "flags.json").write_bytes(msgspec.json.encode(flags))
    os.utime(state / "flags.json", (at_s, at_s))
    return state


def test_a_start_without_a_name_returns_to_the_last_mesh_at_its_socket(socket, tmp_path, monkeypatch):
    members = set()
    monkeypatch.setattr(own_mesh, "other_members", lambda state: {"desk"} if state in members else set())
    usual = started(state_dir("pi"), 1)
    named = started(state_dir("pi2"), 2, name=["pi2"])
    members.add(started(state_dir("second"), 3, name=["second"], socket=["/elsewhere.sock"]))
    assert own_mesh.state_to_resume(usual, socket) is None
    members.add(named)
    assert own_mesh.state_to_resume(usual, socket) == named
    with own_state(named, socket):
        assert own_mesh.state_to_resume(usual, socket) is None
    chosen = started(tmp_path / "chosen", 4)
    members.add(chosen)
    own_mesh.note_chosen_state(chosen, socket)
    assert own_mesh.state_to_resume(usual, socket) == chosen
    members.add(usual)
    assert own_mesh.state_to_resume(usual, socket) is None


def test_a_failed_first_join_does_not_hide_the_last_mesh(socket):
    named = insecure_member(state_dir("pi2"))
    usual = started(state_dir("pi"), 2)
    (usual / MESH_FILE).unlink()
    assert own_mesh.state_to_resume(usual, socket) == named


def test_an_insecure_member_returns_under_its_name(socket):
    insecure_member(state_dir("pi2"))
    settings, _ = dry_run(join, {"insecure": True, "listen": "127.0.0.1:0"})
    assert (settings.node, settings.state_dir) == ("pi2", state_dir("pi2"))


@pytest.mark.parametrize("key", ["name", "state"])
def test_a_setting_that_leaves_the_mesh_is_warned_of(socket, invoke, tmp_path, monkeypatch, request, key):
    monkeypatch.setenv("MESHMOE_SETTINGS", str(tmp_path / "settings.toml"))
    request.addfinalizer(forget_settings)
    same, other = ("pi2", "pi3") if key == "name" else (str(state_dir("pi2")), str(tmp_path / "other"))
    insecure_member(state_dir("pi2"))
    assert invoke("settings", "set", key, same).stderr == ""
    warning = invoke("settings", "set", key, other).stderr
    assert "a new mesh without desk: to stay in the old one, keep name pi2" in warning


def test_a_renamed_node_keeps_its_page_and_its_answer_but_a_second_node_does_not(socket, tmp_path):
    kept = {"page-port": "20001", "first-run": ""}
    usual = started(state_dir("pi"), 1)
    for name, text in kept.items():
        (usual / name).write_text(text)
    for node, at, expected in (("second", tmp_path / "2.sock", {}), ("pi2", socket, kept)):
        state_dir(node).mkdir()
        own_mesh.take_over_from_last_node(state_dir(node), at)
        assert {file.name: file.read_text() for file in state_dir(node).iterdir()} == expected


def insecure_member(state):
    started(state, 1, insecure=["true"])
    records = [MemberRecord("desk", 1, Standing.MEMBER, 1), MemberRecord("old", 1, Standing.FORGOTTEN, 1)]
    (state / ROSTER_FILE).write_bytes(msgspec.msgpack.encode(records))
    return state


def test_a_member_of_an_insecure_mesh_needs_the_flag_again(tmp_path):
    own_mesh.require_no_insecure_mesh(started(tmp_path, 1, insecure=["true"]))
    with pytest.raises(ConfigError, match="settings set insecure true"):
        own_mesh.require_no_insecure_mesh(insecure_member(tmp_path))


def test_a_neighbors_mesh_neither_takes_a_node_nor_stops_it(tmp_path):
    async def two_meshes():
        raise JoinError("there are 2 meshes on this network")

    def found(*names):
        beacon = SimpleNamespace(find_mesh=two_meshes, members=lambda: [Contact((), node=name) for name in names])
        settings = SimpleNamespace(state_dir=tmp_path)
        contact = trio.run(lambda: serve._seek_mesh(beacon, Console(), settings, is_known=True))
        return contact and contact.node

    assert found("neighbor") is None
    insecure_member(tmp_path)
    assert found("neighbor", "old") is None
    assert found("neighbor", "desk") == "desk"
