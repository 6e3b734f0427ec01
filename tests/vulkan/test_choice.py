"""Which GPUs are used through Vulkan, and how their memory counts. These tests need no driver."""

from types import SimpleNamespace

import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.engine import loaded_model
from meshmoe.native.gpu import NO_GPU, GpuError
from meshmoe.native.vulkan import api, device

MACHINE = {
    "Radeon": ("discrete", 48, []),
    "Arc": ("discrete", 0, []),
    "Strix Halo": ("integrated", 40, []),
    "desktop graphics": ("integrated", 2, []),
    "Polaris": ("discrete", 36, ["subgroups of 32 threads"]),
    "llvmpipe": ("software", 0, []),
}


@pytest.fixture
def install(monkeypatch):
    def adapter(number, name):
        kind, units, missing = MACHINE[name]
        return SimpleNamespace(
            number=number, name=name, uuid=name, kind=kind, compute_units=units, lacks=lambda _: missing
        )

    monkeypatch.delenv(device.DEVICES_VARIABLE, raising=False)
    return lambda *names: monkeypatch.setattr(api, "adapters", lambda: [adapter(*one) for one in enumerate(names)])


def chosen(*, required):
    return [adapter.number for adapter in device.choose_adapters(required=required)]


@pytest.mark.parametrize(
    ("names", "numbers"),
    [
        (("llvmpipe", "Strix Halo"), [1]),
        (("Strix Halo", "Radeon", "Arc", "llvmpipe"), [1, 2]),
        (("Polaris", "Strix Halo"), [1]),
        (("Radeon", "Radeon"), [0]),  # one GPU under two drivers
    ],
)
def test_discrete_gpus_come_before_integrated_ones(names, numbers, install):
    install(*names)
    assert chosen(required=False) == chosen(required=True) == numbers


@pytest.mark.parametrize("names", [("llvmpipe",), ("desktop graphics", "llvmpipe")])
def test_what_is_slower_than_the_cpu_is_used_only_on_request(names, install):
    install(*names)
    with pytest.raises(GpuError, match="only with --device vulkan") as raised:
        chosen(required=False)
    assert raised.value.no_gpu
    assert chosen(required=True) == [0]


@pytest.mark.parametrize("required", [False, True])
def test_a_gpu_that_lacks_something_is_named(required, install):
    install("llvmpipe", "Polaris")
    with pytest.raises(GpuError, match="Polaris lacks subgroups of 32 threads") as raised:
        device.open_gpus(required=required)
    assert not raised.value.no_gpu


def test_the_user_selects_gpus(install, monkeypatch):
    install("Radeon", "Strix Halo", "llvmpipe")
    monkeypatch.setenv(device.DEVICES_VARIABLE, "1, 0")
    assert chosen(required=False) == [1, 0]
    monkeypatch.setenv(device.DEVICES_VARIABLE, "2")
    assert (chosen(required=False), chosen(required=True)) == ([0], [2])
    monkeypatch.setenv(device.DEVICES_VARIABLE, "gpu0")
    with pytest.raises(ConfigError, match="0 is Radeon, 1 is Strix Halo"):
        chosen(required=False)


def test_auto_takes_vulkan_where_there_is_no_cuda(install, monkeypatch):
    def no_cuda(_):
        raise GpuError("there is no NVIDIA driver on this machine", NO_GPU)

    monkeypatch.setattr(loaded_model, "open_gpus", no_cuda)
    monkeypatch.setattr(device, "VulkanGpu", lambda one: SimpleNamespace(name=one.name))
    install("llvmpipe", "Strix Halo")
    assert [gpu.name for gpu in loaded_model._open_gpus("auto")] == ["Strix Halo"]
    install("llvmpipe")
    with pytest.raises(GpuError, match="no NVIDIA driver"):
        loaded_model._open_gpus("auto")
