"""Loads the system's Vulkan library, lists its GPUs, and creates devices.

Structs and numbers are those of the Vulkan specification. Members that meshmoe does not read are padding here.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from ctypes import Structure, addressof, byref, c_char, c_char_p, c_float, c_uint32, c_uint64, c_void_p
from functools import cache
from itertools import pairwise
from typing import Any, Literal, NamedTuple

from meshmoe.core.system import system
from meshmoe.native.gpu import NO_GPU, GpuError
from meshmoe.native.vulkan.matrices import Factors, Shape, choose_shapes

_WARP = 32
AMD = 0x1002
INTEL = 0x8086
NVIDIA = 0x10DE
DEVICE_LOCAL = 1
HOST_VISIBLE = 2
HOST_COHERENT = 4
HOST_CACHED = 8

_INTEGRATED_UNITS_MIN = 12
"""The compute units from which ``--device auto`` uses an integrated GPU. A desktop CPU's graphics has two."""

_VERSION_1_3 = 1 << 22 | 3 << 12
_INCOMPATIBLE_DRIVER = -9
_GRAPHICS_QUEUE = 1
_COMPUTE_QUEUE = 2
_COMPUTE_STAGE = 0x20
_SUBGROUP_OPERATIONS = 0x1 | 0x4 | 0x8 | 0x10 | 0x80  # basic, arithmetic, ballot, shuffle, quad
_PORTABILITY_ENUMERATION = "VK_KHR_portability_enumeration"
_PORTABILITY_SUBSET = "VK_KHR_portability_subset"
_BUDGET = "VK_EXT_memory_budget"

_KNOWN_UNITS = {(INTEL, 0x64A0): 14} | {(INTEL, product): 20 for product in range(0xB080, 0xB088)}
"""The least compute units of Arc 130V and 140V, and of B370 and B390, by PCI id. Intel's drivers do not report a size.

An Xe core has the arithmetic of two of AMD's units. Earlier integrated Arcs have half the registers, and are left out.
"""


def _struct(name: str, /, *, typed: bool = True, **members: Any) -> type[Any]:
    """Define a struct. One that is ``typed`` begins with its type and the pointer to the next one in a chain."""
    head = [("type", c_uint32), ("next", c_void_p)] if typed else []
    return type(name, (Structure,), {"_fields_": [*head, *members.items()]})


_Application = _struct("Application", name=c_char_p, version=c_uint32, engine=c_char_p, _1=c_uint32, api=c_uint32)
_NAMES: dict[str, Any] = {
    "layer_count": c_uint32,
    "layers": c_void_p,
    "extension_count": c_uint32,
    "extensions": c_void_p,
}
_InstanceInfo = _struct("InstanceInfo", flags=c_uint32, application=c_void_p, **_NAMES)
_QueueInfo = _struct("QueueInfo", flags=c_uint32, family=c_uint32, count=c_uint32, priorities=c_void_p)
_DeviceInfo = _struct("DeviceInfo", flags=c_uint32, count=c_uint32, queues=c_void_p, **_NAMES, _1=c_void_p)
_Words = _struct("Words", words=c_uint32 * 128)
_Extension = _struct("Extension", typed=False, name=c_char * 256, version=c_uint32)
_QueueFamily = _struct("QueueFamily", typed=False, flags=c_uint32, _1=c_uint32 * 5)
_Properties = _struct(
    "Properties",
    api=c_uint32,
    driver_version=c_uint32,
    vendor=c_uint32,
    product=c_uint32,
    kind=c_uint32,
    name=c_char * 256,
    _0=c_uint32 * 14,
    allocations=c_uint32,
    _1=c_uint32 * 44,
    shared_bytes=c_uint32,
    blocks=c_uint32 * 3,
    threads=c_uint32,
    _2=c_uint64 * 40,
)
_Properties11 = _struct(
    "Properties11", uuid=c_uint64 * 2, _1=c_uint32 * 10, operations=c_uint32, _2=c_uint32 * 6, allocation_bytes=c_uint64
)
_Properties12 = _struct(
    "Properties12",
    driver=c_uint32,
    driver_name=c_char * 256,
    driver_info=c_char * 256,
    _1=c_uint32 * 3,
    keeps_signed_zero_and_nan=c_uint32 * 3,
    keeps_denormals=c_uint32 * 3,
    _2=c_uint32 * 3,
    rounds_to_even=c_uint32 * 3,
    _3=c_uint64 * 32,
)
_MemoryType = _struct("MemoryType", typed=False, flags=c_uint32, heap=c_uint32)
_MemoryHeap = _struct("MemoryHeap", typed=False, size_bytes=c_uint64, flags=c_uint32)
_Memory = _struct("Memory", type_count=c_uint32, types=_MemoryType * 32, heap_count=c_uint32, heaps=_MemoryHeap * 16)
_Budget = _struct("Budget", budget_bytes=c_uint64 * 16, used_bytes=c_uint64 * 16)
_MatrixShape = _struct("MatrixShape", words=c_uint32 * 9)

# What follows M, N and K: the types of A, B, C and the result; no saturation; for a subgroup.
_MATRIX_FACTORS: dict[tuple[int, ...], Factors] = {(3, 3, 5, 5, 0, 3): "int8", (0, 0, 1, 1, 0, 3): "float16"}


class _Feature(NamedTuple):
    """The type of the struct that holds a feature, its place there, and the extension that it belongs to."""

    struct: int
    at: int
    extension: str = ""


_FEATURES_2 = 1000059000
_EXPLICIT_LAYOUT = "VK_KHR_workgroup_memory_explicit_layout"
_REQUIRED = {
    "shaderInt64": _Feature(_FEATURES_2, 40),
    "shaderInt16": _Feature(_FEATURES_2, 41),
    "storageBuffer16BitAccess": _Feature(49, 0),
    "storageBuffer8BitAccess": _Feature(51, 2),
    "shaderFloat16": _Feature(51, 7),
    "shaderInt8": _Feature(51, 8),
    "uniformBufferStandardLayout": _Feature(51, 33),
    "timelineSemaphore": _Feature(51, 37),
    "bufferDeviceAddress": _Feature(51, 38),
    "vulkanMemoryModel": _Feature(51, 41),
    "subgroupSizeControl": _Feature(53, 7),
    "computeFullSubgroups": _Feature(53, 8),
    "shaderIntegerDotProduct": _Feature(53, 13),
    "workgroupMemoryExplicitLayout": _Feature(1000336000, 0, _EXPLICIT_LAYOUT),
    "workgroupMemoryExplicitLayout8BitAccess": _Feature(1000336000, 2, _EXPLICIT_LAYOUT),
    "workgroupMemoryExplicitLayout16BitAccess": _Feature(1000336000, 3, _EXPLICIT_LAYOUT),
}
_OPTIONAL = {
    "shaderMaximalReconvergence": _Feature(1000434000, 0, "VK_KHR_shader_maximal_reconvergence"),
    "cooperativeMatrix": _Feature(1000506000, 0, "VK_KHR_cooperative_matrix"),
    "shaderFmaFloat32": _Feature(1000579000, 1, "VK_KHR_shader_fma"),
}
_FEATURES = _REQUIRED | _OPTIONAL

type _AdapterKind = Literal["discrete", "integrated", "software"]


@cache
def loader() -> ctypes.CDLL:
    """Load the Vulkan library, which GPU drivers install. Raises `GpuError` if there is none."""
    for name in system.vulkan_loaders:
        with suppress(OSError):
            return system.load_library(name)
    raise GpuError("there is no Vulkan driver on this machine", NO_GPU)


def _chain[T: Structure](structs: Sequence[T]) -> T:
    """Link structs, and return the first. The caller must keep them all alive."""
    for one, following in pairwise(structs):
        one.next = addressof(following)
    return structs[0]


def _list(function: Any, element: Any, *arguments: object, type_: int = 0) -> list[Any]:
    """Call a function that returns first the length of a list, and then the list."""
    count = c_uint32()
    function(*arguments, byref(count), None)
    found = (element * count.value)(*(element(type_) for _ in range(count.value if type_ else 0)))
    if count.value:
        function(*arguments, byref(count), found)
    return list(found[: count.value])


def _name_list(info: Any, names: Iterable[str]) -> object:
    """Set the extensions of a create-info struct, and return what the caller must keep alive."""
    encoded = [name.encode() for name in sorted(names)]
    array = (c_char_p * len(encoded))(*encoded)
    info.extension_count = len(encoded)
    info.extensions = addressof(array)
    return array


def _feature_structs(features: Iterable[_Feature]) -> Mapping[int, Any]:
    structs = {type_: _Words(type_) for type_ in (_FEATURES_2, *(feature.struct for feature in features))}
    _chain(list(structs.values()))
    return structs


@cache
def _instance() -> c_void_p:
    vulkan = loader()
    instance = c_void_p()
    if not hasattr(vulkan, "vkGetPhysicalDeviceFeatures2"):
        raise GpuError("the Vulkan library is too old: update the GPU's driver")
    offered = {one.name.decode() for one in _list(vulkan.vkEnumerateInstanceExtensionProperties, _Extension, None)}
    extensions = offered & {_PORTABILITY_ENUMERATION}  # without it, the library hides MoltenVK
    application = _Application(0, name=b"meshmoe", api=_VERSION_1_3)
    info = _InstanceInfo(1, flags=len(extensions), application=addressof(application))
    _names = _name_list(info, extensions)
    error = vulkan.vkCreateInstance(byref(info), None, byref(instance))
    if error == _INCOMPATIBLE_DRIVER:
        raise GpuError("there is no Vulkan driver on this machine", NO_GPU)
    if error:
        raise GpuError(f"Vulkan cannot start (error {error}): install the GPU's driver again")
    return instance


class Heap(NamedTuple):
    """A part of a GPU's memory, with what this process may use of it and has used; None if the driver does not say."""

    size_bytes: int
    is_local: bool
    budget_bytes: int | None
    used_bytes: int | None


class Adapter:
    """A GPU as its driver describes it: a physical device.

    Attributes:
        number: Its place among this machine's.
        name: The product name.
        kind: Whether it has its own memory, shares the RAM, or is a renderer on the CPU.
        driver: The driver's name and version.
        properties: Its vendor and limits.
        floats: What it promises about floats of 16, 32 and 64 bits.
        features: The names of the required and optional features that it has.
        uuid: Equal for one GPU under two drivers.
        allocation_bytes_max: The size limit of one allocation, and of its buffer.
        compute_units: The number of its multiprocessors; 0 if that is unknown.
    """

    def __init__(self, number: int, handle: c_void_p) -> None:
        vulkan = loader()
        self.number = number
        self._handle = handle
        extensions = _list(vulkan.vkEnumerateDeviceExtensionProperties, _Extension, handle, None)
        self._extensions = {one.name.decode() for one in extensions}
        self.properties = _Properties(1000059001)
        self.floats = _Properties12(52)
        general = _Properties11(50)
        self._subgroups = _Words(54)
        amd = _Words(1000185000)
        nvidia = _Words(1000154001)
        vulkan.vkGetPhysicalDeviceProperties2(handle, byref(self.properties))
        self.features = set[str]()
        if self.properties.api >= _VERSION_1_3:
            structs = [self.properties, general, self.floats, self._subgroups]
            if "VK_AMD_shader_core_properties" in self._extensions:
                structs.append(amd)
            if "VK_NV_shader_sm_builtins" in self._extensions:
                structs.append(nvidia)
            vulkan.vkGetPhysicalDeviceProperties2(handle, byref(_chain(structs)))
            self.features = self._find_features()
        self.name: str = self.properties.name.decode(errors="replace")
        kinds: dict[int, _AdapterKind] = {1: "integrated", 4: "software"}
        self.kind = kinds.get(self.properties.kind, "discrete")
        self.driver = b" ".join((self.floats.driver_name, self.floats.driver_info)).decode(errors="replace")
        self.uuid = bytes(general.uuid)
        self._operations = general.operations
        buffer_bytes = self._subgroups.words[48] | self._subgroups.words[49] << 32  # Vulkan 1.3's maxBufferSize
        self.allocation_bytes_max: int = min(general.allocation_bytes, buffer_bytes)
        known_units = _KNOWN_UNITS.get((self.properties.vendor, self.properties.product), 0)
        self.compute_units: int = amd.words[0] * amd.words[1] * amd.words[2] or nvidia.words[0] or known_units

    def _find_features(self) -> set[str]:
        known = {name: one for name, one in _FEATURES.items() if not one.extension or one.extension in self._extensions}
        structs = _feature_structs(known.values())
        loader().vkGetPhysicalDeviceFeatures2(self._handle, byref(structs[_FEATURES_2]))
        return {name for name, feature in known.items() if structs[feature.struct].words[feature.at]}

    @property
    def subgroup_size(self) -> int:
        """The subgroup size that a pipeline must ask for to get warps; 0 if there is no choice."""
        least, most, _, stages = self._subgroups.words[:4]
        return _WARP if least <= _WARP <= most and least < most and stages & _COMPUTE_STAGE else 0

    def lacks(self, shared_bytes: int) -> list[str]:
        """Name what the kernels need and this GPU does not offer."""
        if self.properties.api < _VERSION_1_3:
            return ["Vulkan 1.3"]
        has_warps = bool(self.subgroup_size) or self._subgroups.words[:2] == [_WARP, _WARP]
        needs = {
            "subgroups of 32 threads": has_warps or self.kind == "software",
            "subgroup shuffles": self._operations & _SUBGROUP_OPERATIONS == _SUBGROUP_OPERATIONS,
            "blocks of 1,024 threads": self.properties.threads >= 1024,
            f"{shared_bytes >> 10} KiB of shared memory": self.properties.shared_bytes >= shared_bytes,
        }
        return [name for name, met in needs.items() if not met] + [one for one in _REQUIRED if one not in self.features]

    def matrix_shapes(self) -> list[Shape]:
        """Return the shapes of cooperative matrices that the kernels can use on it."""
        if "cooperativeMatrix" not in self.features:
            return []
        find = ctypes.CFUNCTYPE(c_void_p, c_void_p, c_char_p)(("vkGetInstanceProcAddr", loader()))
        address = find(_instance(), b"vkGetPhysicalDeviceCooperativeMatrixPropertiesKHR")
        if not address:
            return []
        function = ctypes.CFUNCTYPE(c_uint32, c_void_p, c_void_p, c_void_p)(address)
        listed = [tuple(one.words) for one in _list(function, _MatrixShape, self._handle, type_=1000506001)]
        offered = [Shape(_MATRIX_FACTORS[one[3:]], *one[:3]) for one in listed if one[3:] in _MATRIX_FACTORS]
        return choose_shapes(offered, is_software=self.kind == "software")

    def memory(self) -> tuple[list[tuple[int, int]], list[Heap]]:
        """Return the flags and the heap of each memory type, and the heaps as they are now."""
        found = _Memory(1000059006)
        budget = _Budget(1000237000)
        has_budget = _BUDGET in self._extensions
        structs = [found, budget] if has_budget else [found]
        loader().vkGetPhysicalDeviceMemoryProperties2(self._handle, byref(_chain(structs)))
        heaps = [
            Heap(heap.size_bytes, bool(heap.flags & DEVICE_LOCAL), *(now if has_budget else (None, None)))
            for heap, *now in zip(found.heaps[: found.heap_count], budget.budget_bytes, budget.used_bytes, strict=False)
        ]
        return [(one.flags, one.heap) for one in found.types[: found.type_count]], heaps

    def create_device(self) -> tuple[int, int]:
        """Create a device with one queue. Returns its handle and the queue's family. Raises `GpuError`."""
        vulkan = loader()
        device = c_void_p()
        priority = c_float(1)
        families = _list(vulkan.vkGetPhysicalDeviceQueueFamilyProperties, _QueueFamily, self._handle)
        # A queue without graphics does not hold up the desktop.
        usable = [(one.flags & _GRAPHICS_QUEUE, at) for at, one in enumerate(families) if one.flags & _COMPUTE_QUEUE]
        queue = _QueueInfo(2, family=min(usable, default=(0, 0))[1], count=1, priorities=addressof(priority))
        features = [_FEATURES[name] for name in sorted(self.features)]
        structs = _feature_structs(features)
        for feature in features:
            structs[feature.struct].words[feature.at] = 1
        info = _DeviceInfo(3, addressof(structs[_FEATURES_2]), count=1, queues=addressof(queue))
        wanted = {_BUDGET, _PORTABILITY_SUBSET, *(feature.extension for feature in features)}
        _names = _name_list(info, wanted & self._extensions)
        if error := vulkan.vkCreateDevice(self._handle, byref(info), None, byref(device)):
            raise GpuError(f"{self.name} cannot be opened through Vulkan (error {error})")
        return device.value or 0, queue.family


def is_worth_using(adapter: Adapter) -> bool:
    """Return whether a GPU can be expected to beat the CPU beside it."""
    return adapter.kind == "discrete" or (
        adapter.kind == "integrated" and adapter.compute_units >= _INTEGRATED_UNITS_MIN
    )


@cache
def adapters() -> tuple[Adapter, ...]:
    """List this machine's GPUs and software renderers. Raises `GpuError` if there is no driver."""
    handles = _list(loader().vkEnumeratePhysicalDevices, c_void_p, _instance())
    return tuple(Adapter(number, c_void_p(handle)) for number, handle in enumerate(handles))
