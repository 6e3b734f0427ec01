"""Encoder layers have the same bits in any batch, with any number of threads, and on the emulated GPU."""

import math
import shutil
from contextlib import closing

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.native.encoder import gpu as gpu_module
from meshmoe.native.encoder import stack as stack_module
from meshmoe.native.encoder.description import Ungated
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.encoder.operations import activated, ordered_sum, unit_vectors
from meshmoe.native.encoder.stack import EncoderStack
from meshmoe.native.library import ThreadPool
from meshmoe.native.matrix import pack, plain_matrix
from tests.emulated_gpu.device import EmulatedGpu
from tests.native.encoders import ENCODERS, GivenGpu, encode

GEMMA = "Gemma with clamps and a window"

needs_emulator = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")


@pytest.mark.parametrize("name", ENCODERS)
@settings(max_examples=8, deadline=None, derandomize=True)
@given(lengths=st.lists(st.integers(1, 140), min_size=1, max_size=4), threads=st.integers(1, 2))
@example(lengths=[1, 32, 33, 257], threads=2)
def test_a_sequence_has_the_same_bits_in_any_batch(name, lengths, threads):
    description = ENCODERS[name]()
    with closing(EncoderStack(description)) as stack:
        together = encode(stack, description, lengths, threads)
        assert together.isfinite().all()
        assert torch.equal(together, torch.cat([encode(stack, description, [length]) for length in lengths]))


@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.integers(24, 300), st.integers(1, 450), st.integers(1, 300), st.sampled_from(["float32", "half", "bfloat16"]))
def test_many_rows_of_floats_have_the_bits_of_few(rows, outputs, inputs, dtype):
    generator = torch.Generator().manual_seed(0)
    weights = torch.randn(outputs, inputs, generator=generator).to(getattr(torch, dtype))
    matrix = pack(plain_matrix(weights), torch.randn(outputs, generator=generator))
    x = torch.randn(rows, inputs, generator=generator)
    with ThreadPool(2) as threads:
        assert torch.equal(matrix(x, threads.address), torch.cat([matrix(few) for few in x.split(9)]))


@pytest.mark.parametrize("name", ["BERT in float32", "Qwen's vision"])
def test_the_working_memory_grows_linearly_with_the_length(name):
    description = ENCODERS[name]()

    def working_bytes(length):
        with closing(EncoderStack(description)) as stack:
            encode(stack, description, [length])
            return sum(stack._workspace.sizes)

    assert 7 < working_bytes(2048) / working_bytes(256) <= 8.1


def test_gelu_follows_its_definition():
    x = torch.cat([torch.linspace(-12, 12, 4801), torch.tensor([-1e30, 1e30])])
    wanted = torch.tensor([0.5 * one * math.erfc(-one / math.sqrt(2)) for one in x.tolist()])
    torch.testing.assert_close(activated(x[None], Ungated.ERF_GELU, ThreadPool(1))[0], wanted, atol=5e-7, rtol=3e-7)


@pytest.mark.parametrize("width", [1, 2, 33])
def test_sums_around_the_layers_are_in_order(width):
    x = torch.randn(500, width, generator=torch.Generator().manual_seed(0))
    assert torch.equal(ordered_sum(x), sum(x))
    assert torch.equal(unit_vectors(x.T)[:1], unit_vectors(x.T[:1]))
    assert not unit_vectors(torch.zeros(1, width)).any()


def test_a_check_stops_the_layers():
    description = ENCODERS[GEMMA]()
    checks = iter([None])
    with closing(EncoderStack(description)) as stack, pytest.raises(StopIteration):
        encode(stack, description, [5], check=lambda: next(checks))


@needs_emulator
@pytest.mark.parametrize(
    ("name", "few_registers"),
    [
        pytest.param(GEMMA, False, marks=pytest.mark.slow),
        pytest.param(GEMMA, True, marks=pytest.mark.soak),
        *(pytest.param(name, False, marks=pytest.mark.soak) for name in ENCODERS if name != GEMMA),
    ],
)
def test_the_emulated_gpu_has_the_bits_of_the_cpu(name, few_registers):
    description = ENCODERS[name]()
    device = EmulatedGpu()
    device.driver.few_registers = few_registers
    with closing(EncoderStack(description)) as cpu, closing(EncoderStack(description, GivenGpu(device))) as gpu:
        for lengths in ([1], [3, 17], [2, 33, 150] if few_registers else [2, 33, 290, 128]):
            assert torch.equal(encode(gpu, description, lengths), encode(cpu, description, lengths))
            assert gpu.gpu_name == device.name
        assert cpu.vram_bytes == 0
        assert gpu.vram_bytes >= gpu.weight_bytes
    assert gpu.vram_bytes == 0
    assert device.count("bytes") == 0


@pytest.mark.slow
@needs_emulator
def test_the_cpu_takes_over_with_the_same_bits(monkeypatch):
    monkeypatch.setattr(stack_module, "_GPU_CALL_WORK", 1)
    description = ENCODERS[GEMMA]()
    device = EmulatedGpu()
    source = GivenGpu(device, Loan.REFUSED)
    with closing(EncoderStack(description, source)) as stack:
        wanted = encode(stack, description, [9])

        def is_on_gpu(check=lambda: None):
            assert torch.equal(encode(stack, description, [9], check=check), wanted)
            return bool(stack.gpu_name)

        assert not is_on_gpu()
        source.loan = Loan.SPARE
        device.take(device.memory_bytes - (64 << 20))
        assert not is_on_gpu()
        device.take(0)
        assert is_on_gpu()
        errors = iter([0, 2, 0])  # its memory runs out after the first layer
        assert not is_on_gpu(lambda: device.fail(next(errors)))
        assert is_on_gpu()
        errors = iter([0, 719, 0])
        assert not is_on_gpu(lambda: device.fail(next(errors)))
        assert not is_on_gpu(), "a GPU that has failed is given up"


@pytest.mark.slow
@needs_emulator
def test_borrowed_vram_is_freed_when_the_encoder_is_idle():
    description = ENCODERS[GEMMA]()
    device = EmulatedGpu()
    with closing(EncoderStack(description, GivenGpu(device, Loan.LENT))) as stack:
        for _ in range(2):
            encode(stack, description, [9])
            assert stack.gpu_name
            if timer := stack._idle_timer:
                timer.join(30)
            with stack._lock:  # A timer that has already fired may still be freeing the memory.
                assert device.count("bytes") == 0


@pytest.mark.slow
@needs_emulator
def test_a_gpu_with_other_bits_is_not_used(monkeypatch, caplog):
    launch = gpu_module.GpuModel.encode

    def inexact(self, encoder, batch, *more):
        done = launch(self, encoder, batch, *more)
        gpu_module.library().meshmoe_activate(None, Ungated.TANH, batch.x, 1, 1)
        return done

    monkeypatch.delenv("MESHMOE_GPU_SELF_TEST", raising=False)
    description = ENCODERS[GEMMA]()
    with closing(EncoderStack(description, GivenGpu(EmulatedGpu()))) as exact:
        wanted = encode(exact, description, [9])
        assert exact.gpu_name
    monkeypatch.setattr(gpu_module.GpuModel, "encode", inexact)
    with closing(EncoderStack(description, GivenGpu(EmulatedGpu()))) as stack:
        assert torch.equal(encode(stack, description, [9]), wanted)
    assert "failed the self-test" in caplog.text
