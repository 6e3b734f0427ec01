"""Short names, and what the commands offer for a model that is not on this machine."""

import io
import json
import signal
from types import SimpleNamespace

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from rich.console import Console
from trio.testing import MockClock

from meshmoe.cli.chat.models import is_model_name
from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import MODEL, MODEL_OR_NAME
from meshmoe.cli.starting import model_offers
from meshmoe.core.system import system
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.recommended import RECOMMENDED, full_name
from meshmoe.memory.needs import MemoryOffer
from tests.api.scripted import ScriptedService
from tests.cli.terminal import Terminal
from tests.library.hub.hub_support import open_hub
from tests.node.support import settings as node_settings

GIB = 1 << 30
SMALLEST = RECOMMENDED[0]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for kind in ("STATE", "CACHE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hf" / "hub"))


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """A hub on which the smallest recommended model is a tiny one."""
    with open_hub(make_tiny_checkpoint("qwen3_moe", tmp_path / "repository"), SMALLEST.hub_name) as made:
        monkeypatch.setenv("HF_ENDPOINT", made.url)
        yield made


def mesh_of(*free_gib):
    status = ScriptedService().status()
    status.peers = [
        replace(status.peers[0], node=f"n{at}", memory_offer=MemoryOffer(free * GIB), is_self=not at)
        for at, free in enumerate(free_gib)
    ]
    return status


WORD = st.from_regex(r"[a-z][a-z0-9]{0,6}([.-][a-z0-9]{1,4}){0,2}", fullmatch=True)


@settings(max_examples=60)
@given(WORD, WORD, WORD)
@example("unsloth", "qwen3", "4b")
def test_every_form_of_a_name_is_recognized(owner, name, tag):
    forms = f"{owner}/{name}", f"{name}:{tag}", f"hf.co/{owner}/{name}:{tag}", f"{owner}/{name}@{tag}", f"{name}.gguf"
    assert all(map(is_model_name, forms))
    assert not any(is_model_name(f"{form} is") for form in forms)


@pytest.mark.parametrize("prompt", ["Hi", "telescope:", "12:30", "1/2", "3.14", "philosophy", "Granite.", "default"])
def test_other_words_are_prompts(prompt):
    assert not is_model_name(prompt)


@pytest.mark.parametrize("rest", [(), ("Hi",), ("--chat",), ("--json",)])
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("gemma4:26b", "get it (18.6 GB) with `meshmoe pull gemma4:26b`"),
        ("minimax-m2.5", "`meshmoe pull minimax-m2.5`"),
        ("Org/Name:Q8_0", "`meshmoe pull Org/Name:Q8_0`"),
        ("https://huggingface.co/Org/Name", "`meshmoe pull https://huggingface.co/Org/Name`"),
        ("qwen3:4b", "these fit this mesh: qwen3.5:4b (3.4 GB), qwen3.5:2b (1.9 GB)."),
        ("llama3.2", "No model is named 'llama3.2'"),
        ("mistral", "add `--model default`"),
    ],
)
def test_a_name_is_never_taken_for_a_prompt(served, invoke, monkeypatch, name, words, rest):
    monkeypatch.setattr(served.service, "status", lambda: mesh_of(5))
    result = invoke("run", name, *rest)
    assert (result.exit_code, result.stdout, served.service.requests) == (2, "", [])
    assert words in result.stderr


@pytest.mark.parametrize("name", ["medgemma", "orca-mini", "cogito", "yi", "MedGemma", "r1-1776"])
def test_a_lone_word_that_names_no_model_is_refused_unless_it_is_a_message(served, invoke, monkeypatch, name):
    monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", "never asked by a script")
    result = invoke("run", name)
    assert (result.exit_code, served.service.requests) == (2, [])
    assert f"`meshmoe pull {name}`" in result.stderr
    assert invoke("run", name, "--model", "default", "--max-tokens", "1").exit_code == 0
    assert "No model is named" not in invoke("run", name, "--chat", "--max-tokens", "1").stderr


@pytest.mark.parametrize(
    "words", [["NASA"], ["summarize"], ["std::vector"], ["ann@example.com"], ["src/"], ["once", "--json"]]
)
def test_a_word_that_cannot_be_meant_as_a_model_stays_a_prompt(served, invoke, words):
    assert invoke("run", *words, "--max-tokens", "1").exit_code == 0
    assert len(served.service.requests) == 1


def test_a_name_can_be_sent_as_a_prompt(served, invoke):
    assert invoke("run", "--model", "default", "and/or", "--max-tokens", "1").exit_code == 0


def test_without_a_node_the_error_starts_one_with_that_model(invoke):
    assert "`meshmoe join --model gemma4:26b`" in invoke("run", "gemma4:26b").stderr


def test_every_short_name_stands_for_its_download():
    for model in RECOMMENDED:
        assert is_model_name(model.name)
        assert MODEL_OR_NAME.convert(model.name.upper(), None, None) == model.hub_name


@pytest.mark.slow
def test_a_short_name_is_pulled_planned_found_and_deleted(hub, invoke):
    for command in ("plan", "show", "pull"):
        terminal = Terminal(command, SMALLEST.name)
        assert terminal.end() == 0, terminal.shown
    assert MODEL.convert(SMALLEST.name, None, None) == MODEL.convert(SMALLEST.hub_name, None, None)
    assert invoke("rm", SMALLEST.name).exit_code == 0
    assert MODEL_OR_NAME.convert(SMALLEST.name, None, None) == SMALLEST.hub_name


def first_model(tmp_path, monkeypatch, free_gib, typed, disk_gb=1000, device="cpu"):
    """Return the model that a first start chooses if the user types this, or types nothing for None."""
    monkeypatch.setattr(model_offers, "can_ask", lambda: True)
    monkeypatch.setattr("meshmoe.state.offers.memory", lambda: SimpleNamespace(available_bytes=free_gib * GIB))
    monkeypatch.setattr(model_offers.shutil, "disk_usage", lambda _: SimpleNamespace(free=disk_gb * 1e9))
    monkeypatch.setattr(model_offers, "fetched", lambda model, *_, **__: model)
    monkeypatch.setattr(system, "wait_readable", lambda *_: typed is not None)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    chosen = node_settings(tmp_path, "a", None, 1.0, capacity=None, device=device)
    return model_offers.first_model(chosen, Console(), lambda _: None)


@pytest.mark.parametrize(
    ("free_gib", "typed", "chosen"),
    [
        (12, "\n", "qwen3.5:9b"),
        (24, "y\n", "gemma4:26b"),
        (60, "1\n", "qwen3.6:35b"),  # a dense model of 27B would fit too, but is slow on a CPU
        (24, "7\nnonsense\n2\n", "qwen3.5:2b"),
        (24, " Org/Name \n", "Org/Name"),
        (24, "3\n", None),
        (24, "no\n", None),
        (24, None, None),
        (0, "\n", None),
    ],
)
def test_a_first_start_offers_the_best_model_that_fits(tmp_path, monkeypatch, free_gib, typed, chosen):
    assert first_model(tmp_path, monkeypatch, free_gib, typed) == (chosen and full_name(chosen))


def test_a_first_start_offers_only_what_fits_on_the_disk(tmp_path, monkeypatch):
    assert first_model(tmp_path, monkeypatch, 60, "\n", disk_gb=10) == full_name("qwen3.5:9b")


@pytest.mark.parametrize(
    ("free_gib", "vram_gib", "is_unified", "chosen"),
    [
        (12, [24], False, "qwen3.6:35b"),
        (12, [12, 12], False, "qwen3.6:35b"),
        (12, [12], True, "qwen3.5:9b"),
        (12, [], False, "qwen3.5:9b"),
        (48, [8], False, "qwen3.6:35b"),  # most of a dense model of 27B would be left to the CPU
        (12, [48], False, "qwen3.8:27b-q8_0"),
    ],
)
def test_a_first_start_counts_the_memory_of_gpus(tmp_path, monkeypatch, free_gib, vram_gib, is_unified, chosen):
    def idle_gpu(size_bytes):
        return SimpleNamespace(
            name="GPU", integrated=is_unified, memory_bytes=size_bytes, free_bytes=lambda: size_bytes
        )

    gpus = [idle_gpu(size * GIB) for size in vram_gib]
    monkeypatch.setattr("meshmoe.engine.loaded_model._open_gpus", lambda _: gpus)
    monkeypatch.setenv("MESHMOE_GPU_SELF_TEST", "off")
    monkeypatch.setattr("meshmoe.state.offers.load_probe", lambda _: 0)  # These GPUs have only sizes.
    assert first_model(tmp_path, monkeypatch, free_gib, "\n", device="auto") == full_name(chosen)
    assert first_model(tmp_path, monkeypatch, 12, "\n", device="cpu") == full_name("qwen3.5:9b")


def suggested(*statuses):
    """Return what a node prints while its mesh goes through these states."""
    console = Console(file=io.StringIO(), width=200)
    remaining = list(statuses)

    async def main():
        with trio.move_on_after(600):
            await model_offers.suggest_after_joins(lambda: remaining.pop(0) if remaining else statuses[-1], console)

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return console.file.getvalue()


def test_a_better_model_is_named_once_when_a_machine_joins(served):
    assert suggested(mesh_of(13)) == ""
    assert suggested(mesh_of(13), mesh_of(13, 13), mesh_of(13), mesh_of(13, 13)) == (
        "a better model fits these 2 nodes (18.6 GB to download):\n  meshmoe model use gemma4:26b\n"
    )
    already = mesh_of(13, 13)
    already.model.expert_bytes_total = 15 * GIB
    assert suggested(mesh_of(13), already) == ""


def join(tmp_path, *flags, name="a", socket_name="m.sock"):
    socket = str(tmp_path / socket_name)
    return Terminal(
        "join", "--name", name, "--listen", "127.0.0.1:0", "--socket", socket, *flags, MESHMOE_SOCKET=socket
    )


def stop(terminal):
    terminal.process.send_signal(signal.SIGTERM)
    assert terminal.end() == 0


@pytest.mark.slow
@pytest.mark.mesh
def test_a_first_join_downloads_the_chosen_model_and_a_second_one_does_not_ask(hub, tmp_path, request):
    for is_first in (True, False):
        node = join(tmp_path)
        request.addfinalizer(node.process.kill)
        if is_first:
            node.until(b"the best that fits this machine")
            node.until(b"[1]: ")
            node.type(f"{SMALLEST.name}\n".encode())
        node.until(b"Qwen3.5-2B-GGUF\x1b[0m on ")
        node.until(b"check it")
        assert (b"Which model" in node.shown) == is_first
        stop(node)


@pytest.mark.slow
@pytest.mark.mesh
def test_run_offers_the_download_and_then_chats(hub, tmp_path, request):
    node = join(tmp_path, "--model", "edge-12m")
    request.addfinalizer(node.process.kill)
    node.until(b"for a real chat model")
    socket = "--socket", str(tmp_path / "m.sock")
    declined = Terminal("run", SMALLEST.hub_name, *socket)
    declined.until(b" MB)? [Y/n]: ")
    declined.type(b"n\n")
    assert declined.end() == 2
    assert not hub.gets("model.safetensors")
    chat = Terminal("run", SMALLEST.name, "--max-tokens", "2", *socket)
    chat.until(b"Download it (1.9 GB)? [Y/n]: ")
    chat.type(b"\n")
    chat.until(f"Chatting with {SMALLEST.name}".encode())
    chat.until(b"> ")
    chat.type(b"hello\n")
    chat.until(b"tokens/s")
    chat.until(b"> ")
    chat.type(b"\x04")
    assert chat.end() == 0
    switch = Terminal("model", "use", SMALLEST.name, *socket)
    switch.until(b"the mesh now serves")
    assert switch.end() == 0
    assert Terminal("run", SMALLEST.name, "Hi", "--max-tokens", "2", *socket).end() == 0
    stop(node)


@pytest.mark.slow
@pytest.mark.mesh
@pytest.mark.parametrize("command", ["run", "model use"])
def test_one_command_has_each_node_download_its_part(hub, tmp_path, request, monkeypatch, command):
    if command == "run":  # This computer's memory would decide whether a recommended model is offered.
        hub.name = "org/other"
    name = hub.name if command == "run" else SMALLEST.name
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    flags = "--no-model", "--no-discovery", "--local-memory", "0", "--capacity", "60%"
    first = join(tmp_path, *flags)
    request.addfinalizer(first.process.kill)
    first.until(b"--peer mm1-")
    token = json.loads(NodeClient(tmp_path / "m.sock").get("/mesh/own-token"))["word"]
    second = join(tmp_path, *flags, "--peer", token, name="b", socket_name="b.sock")
    request.addfinalizer(second.process.kill)
    second.until(b"--peer mm1-")
    socket = "--socket", str(tmp_path / "m.sock")
    hub.pause_s = 0.3
    if command == "run":
        asking = Terminal("run", hub.name, "Hi", "--max-tokens", "2", *socket)
        asking.until(b"and switch the mesh to it?")
        asking.type(b"y\n")
    else:
        asking = Terminal("model", "use", name, *socket)
    for terminal in (asking, second):
        terminal.until(b"slowest: ")
    hub.pause_s = 0.0
    assert asking.end() == 0, asking.shown
    again = Terminal("run", name, "Hi", "--max-tokens", "2", "--socket", str(tmp_path / "b.sock"))
    assert again.end() == 0, again.shown
    catalog = json.loads(NodeClient(tmp_path / "b.sock").get("/mesh/models"))["catalog"]
    assert [row["place"] for row in catalog if row["shared"] or row["is_interrupted"]] == ["mesh"]
    assert not list((tmp_path / "data").rglob("*.safetensors"))
    assert hub.sent_bytes < 1.5 * sum(path.stat().st_size for path in hub.directory.iterdir())
