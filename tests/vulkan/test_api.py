"""The structs and numbers that meshmoe declares itself are those of Khronos' headers."""

import ctypes
import os
import re
import subprocess
from pathlib import Path

import pytest

from meshmoe.native.vulkan import api

pytestmark = pytest.mark.vulkan

MEMBERS = {
    ("_Application", "ApplicationInfo"): "name=pApplicationName api=apiVersion",
    ("_InstanceInfo", "InstanceCreateInfo"): "flags application=pApplicationInfo extensions=ppEnabledExtensionNames",
    ("_QueueInfo", "DeviceQueueCreateInfo"): "family=queueFamilyIndex count=queueCount priorities=pQueuePriorities",
    ("_DeviceInfo", "DeviceCreateInfo"): "queues=pQueueCreateInfos extension_count=enabledExtensionCount",
    ("_Properties", "PhysicalDeviceProperties2"): """
        api=properties.apiVersion vendor=properties.vendorID kind=properties.deviceType name=properties.deviceName
        shared_bytes=properties.limits.maxComputeSharedMemorySize blocks=properties.limits.maxComputeWorkGroupCount
        threads=properties.limits.maxComputeWorkGroupInvocations
        allocations=properties.limits.maxMemoryAllocationCount product=properties.deviceID""",
    ("_Properties11", "PhysicalDeviceVulkan11Properties"): """
        uuid=deviceUUID operations=subgroupSupportedOperations allocation_bytes=maxMemoryAllocationSize""",
    ("_Properties12", "PhysicalDeviceVulkan12Properties"): """
        driver=driverID driver_name=driverName driver_info=driverInfo keeps_denormals=shaderDenormPreserveFloat16
        keeps_signed_zero_and_nan=shaderSignedZeroInfNanPreserveFloat16 rounds_to_even=shaderRoundingModeRTEFloat16""",
    ("_Memory", "PhysicalDeviceMemoryProperties2"): """
        types=memoryProperties.memoryTypes heap_count=memoryProperties.memoryHeapCount
        heaps=memoryProperties.memoryHeaps""",
    ("_Budget", "PhysicalDeviceMemoryBudgetPropertiesEXT"): "budget_bytes=heapBudget used_bytes=heapUsage",
}
FEATURE_STRUCTS = {
    "FEATURES_2": "Features2",
    "VULKAN_1_1_FEATURES": "Vulkan11Features",
    "VULKAN_1_2_FEATURES": "Vulkan12Features",
    "VULKAN_1_3_FEATURES": "Vulkan13Features",
    "WORKGROUP_MEMORY_EXPLICIT_LAYOUT_FEATURES_KHR": "WorkgroupMemoryExplicitLayoutFeaturesKHR",
    "SHADER_MAXIMAL_RECONVERGENCE_FEATURES_KHR": "ShaderMaximalReconvergenceFeaturesKHR",
    "COOPERATIVE_MATRIX_FEATURES_KHR": "CooperativeMatrixFeaturesKHR",
    "SHADER_FMA_FEATURES_KHR": "ShaderFmaFeaturesKHR",
}


def claims(header):
    for (ours, theirs), members in MEMBERS.items():
        struct = getattr(api, ours)
        yield f"sizeof(Vk{theirs}) <= {ctypes.sizeof(struct)}"
        for names in (member.split("=") for member in members.split()):
            yield f"offsetof(Vk{theirs}, {names[-1]}) == {getattr(struct, names[0]).offset}"
    yield f"offsetof(VkPhysicalDeviceVulkan13Properties, maxBufferSize) == {api._Words.words.offset + 4 * 48}"
    numbers = dict(re.findall(r"VK_STRUCTURE_TYPE_PHYSICAL_DEVICE_(\w+) = (\d+)", header))
    structs = {int(numbers[type_]): f"VkPhysicalDevice{name}" for type_, name in FEATURE_STRUCTS.items()}
    for name, feature in api._FEATURES.items():
        member = f"features.{name}" if feature.struct == api._FEATURES_2 else name
        yield f"offsetof({structs[feature.struct]}, {member}) == {api._Words.words.offset + 4 * feature.at}"
        yield f"sizeof({structs[feature.struct]}) <= {ctypes.sizeof(api._Words)}"


def test_members_and_features_are_where_drivers_put_them():
    """No validation layer notices a limit or a feature that is read from its neighbour's place."""
    layers = Path(os.environ.get("VK_ADD_LAYER_PATH") or pytest.skip("the headers come with .ci/vulkan's drivers"))
    header = layers.parents[2] / "include" / "vulkan" / "vulkan_core.h"
    source = "".join(f'_Static_assert({claim}, "{claim}");\n' for claim in claims(header.read_text("utf-8")))
    command = ["cc", "-fsyntax-only", "-I", header.parents[1], "-include", header, "-x", "c", "-"]
    done = subprocess.run(command, input=source, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
