"""The status names every slower path, for shared models and unshared ones, on their node and on its peers."""

import shutil

import pytest
import trio
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.engine import loaded_model
from meshmoe.mesh.gossip.values import SLOW_PATH_BYTES_MAX
from meshmoe.native.gpu import NO_GPU, GpuError
from meshmoe.node.announcing import _shortened
from meshmoe.sharing import relay_links
from meshmoe.status.findings import findings_of
from meshmoe.transport.zmq.transport import ZmqTransport
from tests.emulated_gpu.device import EmulatedGpu
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import GREEDY, open_test_mesh, written

needs_emulator = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")


@pytest.fixture(autouse=True)
def short_warm_up(monkeypatch):
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", 256)


def warnings_of(node):
    """Return what ``meshmoe status`` shows without ``-v``."""
    return "\n".join(one.text for one in findings_of(node.status()) if one.level == "warning" and not one.is_detail)


async def until_shown(node, words):
    with trio.fail_after(60):
        while words not in warnings_of(node):
            await trio.sleep(0.05)


async def lone_node(mesh, tiny, tmp_path, **changes):
    install(tiny(), tmp_path / "models", "O/A")
    node = await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models", **changes)
    return node, await client_of(node, mesh)


@needs_emulator
@in_trio
async def test_a_gpu_that_fails_under_an_unshared_model(tiny, tmp_path, monkeypatch):
    gpu = EmulatedGpu(2 << 30)
    monkeypatch.setattr(loaded_model, "_open_gpus", lambda _: [gpu])
    async with open_test_mesh(tmp_path) as mesh:
        node, client = await lone_node(mesh, tiny, tmp_path, device="auto")
        tokens = tokens_of(await complete(client, "O/A"))
        assert "O/A: an emulated GPU decodes without graphs" in warnings_of(node)
        assert "has failed" not in warnings_of(node)
        gpu.fail(700)
        assert tokens_of(await complete(client, "O/A")) == tokens
        assert "(error 700)" in node.status().gpu_warning
        assert "(CPU) from now on; run `meshmoe restart`" in warnings_of(node)
        assert "graphs" not in warnings_of(node)


@pytest.mark.parametrize(
    ("error", "warning"),
    [
        (GpuError("the driver is old"), "the driver is old: this node computes with its processor (CPU) instead"),
        pytest.param(
            GpuError("lost", 719),
            "lost: this node computes with its processor (CPU) instead; run `meshmoe restart` to use the GPU again",
            marks=pytest.mark.slow,
        ),
        pytest.param(GpuError("there is none", NO_GPU), "", marks=pytest.mark.slow),
    ],
)
@in_trio
async def test_a_gpu_that_cannot_be_opened(error, warning, tiny, tmp_path, monkeypatch):
    def refuse(_):
        raise error

    monkeypatch.setattr(loaded_model, "_open_gpus", refuse)
    async with open_test_mesh(tmp_path) as mesh:
        node, client = await lone_node(mesh, tiny, tmp_path, device="auto")
        await complete(client, "O/A")
        assert (node.status().gpu_warning, node.status().peers[0].slow_paths) == (warning, [])


@pytest.mark.slow
@in_trio
async def test_a_model_on_the_transformers_backend(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, decode="generic")
        assert "the transformers backend computes this model" in warnings_of(node)


@pytest.mark.slow
@needs_emulator
@in_trio
async def test_peers_show_a_gpu_that_has_failed(tiny, tmp_path):
    gpu = EmulatedGpu()
    async with open_test_mesh(tmp_path) as mesh:
        gaming = await mesh.add("gaming", tiny(), 1.0, device=gpu, kv_cache_bytes=16 << 20)
        plain = await mesh.add("plain", tiny(), 1.0)
        gpu.fail()
        await written(gaming, (5, 17, 40), GREEDY)
        await until_shown(plain, "on gaming: an emulated GPU")
        await until_shown(plain, "(CPU) from now on; run `meshmoe restart`")
        assert plain.status().gpu_warning == ""


@pytest.mark.parametrize("why", ["MESHMOE_RELAY=off", pytest.param("this build of pyzmq", marks=pytest.mark.slow)])
@in_trio
async def test_a_node_without_the_relay_is_named_once_it_has_a_peer(why, tiny, tmp_path, monkeypatch):
    def linked_statically():
        raise OSError("the libzmq that pyzmq uses does not expose its functions")

    async with open_test_mesh(tmp_path) as mesh:
        with monkeypatch.context() as patch:
            if why.startswith("MESHMOE_RELAY"):
                patch.setenv("MESHMOE_RELAY", "off")
            else:
                patch.setattr("meshmoe.engine.backends.native.relay._zmq_functions", linked_statically)
            slow = await mesh.add("slow", tiny(), 1.0)
        assert slow.status().peers[0].slow_paths == []
        fast = await mesh.add("fast", tiny(), 1.0)
        await until_shown(slow, why)
        await until_shown(fast, "on slow: ")
        assert why in warnings_of(fast)
        assert fast.status().peers[0].slow_paths == []


@pytest.mark.slow
@in_trio
async def test_a_missing_relay_connection_is_named_until_it_opens(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr(relay_links, "_UNREACHED_S", 0.0)
    async with open_test_mesh(tmp_path) as mesh:
        with monkeypatch.context() as patch:
            patch.setattr(ZmqTransport, "open_relay", lambda *_: None)
            first = await mesh.add("first", tiny(), 1.0)
            await mesh.add("second", tiny(), 1.0)
            await until_shown(first, "the C relay has no connection to second")
        with trio.fail_after(60):
            while "relay" in warnings_of(first):
                await trio.sleep(0.05)


@given(st.text(max_size=400))
@example("€" * 101)
@example("\ud800")
def test_any_text_fits_in_the_gossip(text):
    assert len(_shortened(text).encode()) <= SLOW_PATH_BYTES_MAX
