"""The settings file: what `meshmoe join` takes from it, its mistakes, and the drive that `storage` chooses."""

import json
import shutil
import tomllib

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.cli import join
from meshmoe.core.config import parse_settings
from meshmoe.core.files import cache_dir, default_socket_path, forget_settings
from meshmoe.library.places import downloads, find_model, place_for, remember
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files.local import RECORD_FILE
from meshmoe.state.paths import data_dir, state_dir, store_for
from tests.api.chatting import ChattingService
from tests.api.serving import Served


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    for kind in ("DATA", "STATE", "CACHE", "CONFIG"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind))
    monkeypatch.delenv("MESHMOE_SETTINGS")
    (tmp_path / "CONFIG/meshmoe").mkdir(parents=True)
    return tmp_path / "CONFIG/meshmoe/settings.toml"


@pytest.fixture
def joined(invoke, monkeypatch):
    """Returns the settings with which `meshmoe join` would start its node."""
    found = []

    def stop(node_settings):
        found.append(node_settings)
        raise SystemExit(0)

    monkeypatch.setattr(join, "check_places", stop)
    monkeypatch.setattr(join, "_allow_descriptors", lambda: None)
    monkeypatch.setattr(join.system, "interleave_memory", lambda _: None)

    def run(*flags):
        result = invoke("join", *flags)
        assert result.exit_code == 0, result.stderr
        return found.pop()

    return run


def test_flags_reach_the_nodes_settings(file, joined):
    node = joined("--membership", "wan", "--half-life", "60", "--kv-sharing", "offer", "--spare-experts", "0.1")
    assert (node.membership, node.demand_half_life_s, node.kv_sharing, node.spare_share) == ("wan", 60, "offer", 0.1)
    node = joined("--shared-keep-alive", "2m", "--http", "9090", "--allow-pull")
    assert (node.shared_keep_alive_s, node.allow_pull) == (120, True)


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_join_takes_its_flags_from_the_file(file, joined, encoding, newline):
    lines = ["http = 8080  # the page", "KV_Cache = '1GiB'", "spans = false", "temperature = 0", "reasoning = “off”"]
    lines += ["served-model-name = [", "  'a', 'b',", "]", 'system = """', "Be brief.", "# Or not.", '"""']
    file.write_bytes(newline.join(lines).encode(encoding))
    node = joined()
    assert (node.http, node.kv_cache_bytes, node.spans) == (("127.0.0.1", 8080), 1 << 30, False)
    assert node.served_model_names == ("a", "b")
    assert node.defaults == RequestDefaults("Be brief.\n# Or not.", "off", {"temperature": 0.0})
    node = joined("--http", "9090", "--spans", "--served-model-name", "c")
    assert (node.http[1], node.spans, node.served_model_names, node.kv_cache_bytes) == (9090, True, ("c",), 1 << 30)
    assert joined("--no-settings").http is None


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("htpp = '8080'", "line 2: htpp is not a setting: did you mean http?"),
        ("http = 127.0.0.1:8080", "line 2: http is not valid TOML"),
        ("--http 8080", "line 2: http has no value"),
        ("http: 8080", "line 2: http has no value"),
        ("http = ''", "http is empty"),
        ("http = true", "http takes a value in quotes"),
        ("http = ['1', '2']", "http takes one value"),
        ("[server]", "[server] starts a table"),
        ("capacity = 'much'", "capacity has an invalid value"),
        ("threads = 0", "threads has an invalid value"),
        ("name = 'b'", "name is already set in line 1"),
        ("no-discovery = true", "write discovery = false"),
        ("new-mesh = true", "new-mesh would apply at every start"),
        ("storage = 'models'", "storage must be"),
        ('storage = "D:\\temp"', "storage has backslashes in double quotes"),
        ('system = """open', "system is not valid TOML"),
        ("trust-network = '10.0.0.0/8'", "(trust-network is set in "),
    ],
)
def test_a_mistake_gets_one_line_that_names_the_key(file, invoke, line, words):
    file.write_text(f"name = 'a'\n{line}\n")
    result = invoke("join")
    (said,) = result.stderr.splitlines()
    assert (result.exit_code, words in said, str(file) in said) == (2, True, True), said


def test_a_stored_key_with_its_earlier_name_is_read(file, joined):
    file.write_text("pictures-from = 'https://example.com/'")
    assert joined().images_from == ("https://example.com/",)


def test_only_a_stored_setting_may_have_the_earlier_name_of_a_draft_mode(file, invoke, joined):
    file.write_text("drafts = 'serial'")
    assert joined().drafts.kind == "auto"
    assert "invalid drafts setting 'serial'" in invoke("join", "--drafts", "serial").stderr


def test_set_and_unset_keep_the_rest_of_the_file(file, invoke, joined):
    file.write_text("# mine\nsystem = [\n'b']\nhtpp = 1\nname = 'a'  # short\n")
    for command in (
        ["set", "system", 'Say "hi".'],
        ["unset", "htpp"],
        ["set", "--keep-alive", "-1"],
        ["set", "seed=3"],
    ):
        assert invoke("settings", *command).exit_code == 0
    assert (
        file.read_text() == """# mine\nsystem = "Say \\"hi\\"."\nname = 'a'  # short\nkeep-alive = "-1"\nseed = 3\n"""
    )
    assert invoke("settings", "set", "capacity", "much").exit_code == 2
    assert joined().defaults.system_prompt == 'Say "hi".'


@settings(max_examples=50)
@given(st.lists(st.text("a#=[]'\"\\\n é", min_size=1).filter(str.strip), max_size=4))
@example(["a\n# b = 1"])
def test_statement_by_statement_gives_what_toml_gives(values):
    text = "\n".join(f'key{at} = """{json.dumps(one)[1:-1]}\n"""' for at, one in enumerate(values))
    expected = {key: value.strip() for key, value in tomllib.loads(text).items()}
    assert {setting.key: setting.value for setting in parse_settings(text)} == expected


def test_other_commands_find_the_socket_despite_a_mistake_elsewhere(file, tmp_path, monkeypatch):
    monkeypatch.delenv("MESHMOE_SOCKET", raising=False)
    file.write_text(f"http 8080\nsocket = '{tmp_path / 'my.sock'}'\n")
    assert default_socket_path() == tmp_path / "my.sock"


def test_storage_takes_new_files_and_old_ones_stay_usable(invoke, tmp_path):
    old = place_for("Org/Old")
    old.mkdir(parents=True)
    for one in bundled_model_dir().iterdir():
        (old / one.name).symlink_to(one)
    (old / RECORD_FILE).write_text(json.dumps({"Org/Old": [one.name for one in bundled_model_dir().iterdir()]}))
    remember("Org/Old", old)
    (old_store := store_for(state_dir("a"), "01")).mkdir(parents=True)
    drive = tmp_path / "drive/llm"
    assert invoke("settings", "set", "storage", str(drive)).exit_code == 0
    assert all(
        path.is_relative_to(drive) for path in (cache_dir(), place_for("Org/New"), store_for(state_dir("a"), "02"))
    )
    assert (find_model("Org/Old"), store_for(state_dir("a"), "01")) == (old, old_store)

    shutil.move(data_dir() / "models", drive / "meshmoe")
    assert {one.name: one.path for one in downloads(data_dir() / "models")} == {"Org/Old": drive / "meshmoe/models/Old"}
    assert find_model("Org/Old") == drive / "meshmoe/models/Old"

    shutil.rmtree(drive.parent)
    forget_settings()
    result = invoke("join")
    assert (result.exit_code, "mount its drive" in result.stderr, drive.parent.exists()) == (3, True, False)


@pytest.mark.parametrize("storage", ["mnt/big", "mnt/big/llm"])
def test_nothing_is_written_to_the_mount_point_of_a_missing_drive(file, invoke, tmp_path, storage):
    drive = tmp_path / "mnt/big"
    drive.mkdir(parents=True)
    file.write_text(f"storage = '{tmp_path / storage}'\n")
    cache = cache_dir()
    drive.rename(tmp_path / "unmounted")
    drive.mkdir()
    result = invoke("disk")
    assert (result.exit_code, "mount its drive" in result.stderr, list(drive.iterdir())) == (3, True, [])
    assert invoke("settings", "set", "storage", str(tmp_path / storage)).exit_code == 0
    assert cache_dir() == cache


@pytest.mark.parametrize("command", ["set", "unset"])
def test_leaving_a_storage_names_the_weights_that_stay_behind(invoke, tmp_path, command):
    assert invoke("settings", "set", "storage", str(tmp_path / "old")).exit_code == 0
    store_for(state_dir("a"), "01").mkdir(parents=True)
    assert not invoke("settings", "set", "http", "127.0.0.1:11434").stderr
    values = [str(tmp_path / "new")] if command == "set" else []
    assert str(tmp_path / "old/meshmoe/nodes") in invoke("settings", command, "storage", *values).stderr


def test_a_nodes_defaults_yield_to_the_request(invoke, tmp_path):
    service = ChattingService("Yes.")
    service.defaults = RequestDefaults("Be brief.", "off")
    service.sampling = {"presence_penalty": 1.5}
    with Served(service, tmp_path / "m.sock"):
        invoke("run", "--chat", "Hi")
        invoke("run", "--system", "Be kind.", "--reasoning", "on", "--presence-penalty", "0", "Hi")
    prompts = [service.prompt(0), service.prompt(1)]
    assert [("Be brief." in one, one.rstrip().endswith("</think>")) for one in prompts] == [
        (True, True),
        (False, False),
    ]
    assert [request.sampling.presence_penalty for request in service.requests] == [1.5, 0]


@pytest.mark.parametrize(
    ("before", "change", "named"),
    [
        ("", "set http 0.0.0.0:11434", "api-key-file"),
        ("", "set trust-network 192.168.1.0/24", "first set http"),
        ("", "set api-key-file ~/absent", "cannot read"),
        ("http = 8080", "set tls-cert ~/absent", "tls-cert"),
        ("http = 8080", "set cors-origin *", "every web page"),
        ("", "set advertise host:1", "without a port"),
        ("", "set profile absent", "absent"),
        ("", "set model /absent", "/absent"),
        ("", "set temperature nan", "nan"),
        ("drafts = 'off'", "set draft-model a/b", "only one"),
        ("http = '0.0.0.0:1'\ntrust-network = ['10.0.0.0/8']", "unset trust-network", "without a key"),
    ],
)
def test_a_change_that_the_next_start_would_refuse_is_refused(invoke, file, before, change, named):
    file.write_text(before)
    result = invoke("settings", *change.split())
    (line,) = result.stderr.splitlines()
    assert (result.exit_code != 0, named in line, file.read_text()) == (True, True, before), line


def test_settings_that_do_not_start_can_be_repaired_one_key_at_a_time(invoke, file):
    file.write_text("http = '0.0.0.0:1'\nadvertise = 'host:1'\nmisspelled = 1\n")
    assert "warning: no node starts" in invoke("settings", "set", "seed", "1").stderr
    for change in ("unset misspelled", "set advertise host", "set trust-network 10.0.0.0/8"):
        assert invoke("settings", *change.split()).exit_code == 0, change
    assert not invoke("settings", "set", "seed", "2").stderr
