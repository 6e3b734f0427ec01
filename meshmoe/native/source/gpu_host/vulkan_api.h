/* The part of the Vulkan API that meshmoe calls, declared here so that building needs no Vulkan SDK. Names, numbers
 * and layouts are those of the Vulkan specification; `make test-vulkan` checks them with the validation layer. */
#pragma once
#include <stddef.h>
#include <stdint.h>

typedef void *VkHandle; /* any object */

enum { VK_TIMEOUT = 2 };
enum { VK_ERROR_OUT_OF_HOST_MEMORY = -1, VK_ERROR_OUT_OF_DEVICE_MEMORY = -2, VK_ERROR_TOO_MANY_OBJECTS = -10 };
enum {
    VK_SUBMIT_INFO = 4,
    VK_MEMORY_ALLOCATE_INFO = 5,
    VK_SEMAPHORE_CREATE_INFO = 9,
    VK_BUFFER_CREATE_INFO = 12,
    VK_SHADER_MODULE_CREATE_INFO = 16,
    VK_PIPELINE_SHADER_STAGE_CREATE_INFO = 18,
    VK_COMPUTE_PIPELINE_CREATE_INFO = 29,
    VK_PIPELINE_LAYOUT_CREATE_INFO = 30,
    VK_DESCRIPTOR_SET_LAYOUT_CREATE_INFO = 32,
    VK_DESCRIPTOR_POOL_CREATE_INFO = 33,
    VK_DESCRIPTOR_SET_ALLOCATE_INFO = 34,
    VK_WRITE_DESCRIPTOR_SET = 35,
    VK_COMMAND_POOL_CREATE_INFO = 39,
    VK_COMMAND_BUFFER_ALLOCATE_INFO = 40,
    VK_COMMAND_BUFFER_BEGIN_INFO = 42,
    VK_MEMORY_BARRIER = 46,
    VK_MEMORY_ALLOCATE_FLAGS_INFO = 1000060000,
    VK_SEMAPHORE_TYPE_CREATE_INFO = 1000207002,
    VK_TIMELINE_SEMAPHORE_SUBMIT_INFO = 1000207003,
    VK_SEMAPHORE_WAIT_INFO = 1000207004,
    VK_REQUIRED_SUBGROUP_SIZE_CREATE_INFO = 1000225001,
    VK_BUFFER_DEVICE_ADDRESS_INFO = 1000244001
};
enum { VK_STAGE_COMPUTE_SHADER = 0x800, VK_STAGE_TRANSFER = 0x1000, VK_STAGE_HOST = 0x4000 };
enum { VK_ACCESS_SHADER_READ = 0x20, VK_ACCESS_SHADER_WRITE = 0x40, VK_ACCESS_TRANSFER_READ = 0x800 };
enum { VK_ACCESS_TRANSFER_WRITE = 0x1000, VK_ACCESS_HOST_READ = 0x2000 };
enum { VK_USAGE_TRANSFERS = 0x3, VK_USAGE_UNIFORM = 0x10, VK_USAGE_STORAGE = 0x20, VK_USAGE_DEVICE_ADDRESS = 0x20000 };
enum { VK_ALLOCATE_DEVICE_ADDRESS = 2, VK_SEMAPHORE_TIMELINE = 1, VK_RESET_COMMAND_BUFFER = 2, VK_ONE_TIME_SUBMIT = 1 };
enum { VK_SHADER_COMPUTE = 0x20, VK_BIND_COMPUTE = 1, VK_REQUIRE_FULL_SUBGROUPS = 2, VK_UNIFORM_BUFFER_DYNAMIC = 8 };

/* The first two members of every struct that has a type. */
#define VK_HEAD                                                                                                        \
    int32_t type;                                                                                                      \
    const void *next

/* Stands for all structs that only add one or two words to the head. */
typedef struct {
    VK_HEAD;
    uint32_t first, second;
} VkWords;
typedef struct {
    VK_HEAD;
    uint32_t flags;
    uint64_t size;
    uint32_t usage, sharingMode, queueFamilyIndexCount;
    const uint32_t *pQueueFamilyIndices;
} VkBufferCreateInfo;
typedef struct {
    uint64_t size, alignment;
    uint32_t memoryTypeBits;
} VkMemoryRequirements;
typedef struct {
    VK_HEAD;
    uint64_t allocationSize;
    uint32_t memoryTypeIndex;
} VkMemoryAllocateInfo;
typedef struct {
    VK_HEAD;
    VkHandle buffer;
} VkBufferDeviceAddressInfo;
typedef struct {
    uint64_t srcOffset, dstOffset, size;
} VkBufferCopy;
typedef struct {
    VK_HEAD;
    uint32_t semaphoreType;
    uint64_t initialValue;
} VkSemaphoreTypeCreateInfo;
typedef struct {
    VK_HEAD;
    uint32_t flags, semaphoreCount;
    const VkHandle *pSemaphores;
    const uint64_t *pValues;
} VkSemaphoreWaitInfo;
typedef struct {
    VK_HEAD;
    uint32_t waitSemaphoreValueCount;
    const uint64_t *pWaitSemaphoreValues;
    uint32_t signalSemaphoreValueCount;
    const uint64_t *pSignalSemaphoreValues;
} VkTimelineSemaphoreSubmitInfo;
typedef struct {
    VK_HEAD;
    uint32_t waitSemaphoreCount;
    const VkHandle *pWaitSemaphores;
    const uint32_t *pWaitDstStageMask;
    uint32_t commandBufferCount;
    const VkHandle *pCommandBuffers;
    uint32_t signalSemaphoreCount;
    const VkHandle *pSignalSemaphores;
} VkSubmitInfo;
typedef struct {
    VK_HEAD;
    VkHandle commandPool;
    uint32_t level, commandBufferCount;
} VkCommandBufferAllocateInfo;
typedef struct {
    VK_HEAD;
    uint32_t flags;
    const void *pInheritanceInfo;
} VkCommandBufferBeginInfo;
typedef struct {
    uint32_t binding, descriptorType, descriptorCount, stageFlags;
    const VkHandle *pImmutableSamplers;
} VkDescriptorSetLayoutBinding;
typedef struct {
    VK_HEAD;
    uint32_t flags, bindingCount;
    const VkDescriptorSetLayoutBinding *pBindings;
} VkDescriptorSetLayoutCreateInfo;
typedef struct {
    VK_HEAD;
    uint32_t flags, setLayoutCount;
    const VkHandle *pSetLayouts;
    uint32_t pushConstantRangeCount;
    const void *pPushConstantRanges;
} VkPipelineLayoutCreateInfo;
typedef struct {
    uint32_t type, descriptorCount;
} VkDescriptorPoolSize;
typedef struct {
    VK_HEAD;
    uint32_t flags, maxSets, poolSizeCount;
    const VkDescriptorPoolSize *pPoolSizes;
} VkDescriptorPoolCreateInfo;
typedef struct {
    VK_HEAD;
    VkHandle descriptorPool;
    uint32_t descriptorSetCount;
    const VkHandle *pSetLayouts;
} VkDescriptorSetAllocateInfo;
typedef struct {
    VkHandle buffer;
    uint64_t offset, range;
} VkDescriptorBufferInfo;
typedef struct {
    VK_HEAD;
    VkHandle dstSet;
    uint32_t dstBinding, dstArrayElement, descriptorCount, descriptorType;
    const void *pImageInfo;
    const VkDescriptorBufferInfo *pBufferInfo;
    const void *pTexelBufferView;
} VkWriteDescriptorSet;
typedef struct {
    VK_HEAD;
    uint32_t flags;
    size_t codeSize;
    const void *pCode;
} VkShaderModuleCreateInfo;
typedef struct {
    uint32_t constantID, offset;
    size_t size;
} VkSpecializationMapEntry;
typedef struct {
    uint32_t mapEntryCount;
    const VkSpecializationMapEntry *pMapEntries;
    size_t dataSize;
    const void *pData;
} VkSpecializationInfo;
typedef struct {
    VK_HEAD;
    uint32_t flags, stage;
    VkHandle module;
    const char *pName;
    const VkSpecializationInfo *pSpecializationInfo;
} VkPipelineShaderStageCreateInfo;
typedef struct {
    VK_HEAD;
    uint32_t flags;
    VkPipelineShaderStageCreateInfo stage;
    VkHandle layout, basePipelineHandle;
    int32_t basePipelineIndex;
} VkComputePipelineCreateInfo;

/* X(result, name without "vk", parameters after the first, which is always a handle) */
#define VK_CREATES const void *, const void *, VkHandle *
#define VK_FUNCTIONS(X)                                                                                                \
    X(int, AllocateCommandBuffers, const VkCommandBufferAllocateInfo *, VkHandle *)                                    \
    X(int, AllocateDescriptorSets, const VkDescriptorSetAllocateInfo *, VkHandle *)                                    \
    X(int, AllocateMemory, VK_CREATES)                                                                                 \
    X(int, BeginCommandBuffer, const VkCommandBufferBeginInfo *)                                                       \
    X(int, BindBufferMemory, VkHandle, VkHandle, uint64_t)                                                             \
    X(void, CmdBindDescriptorSets, int, VkHandle, uint32_t, uint32_t, const VkHandle *, uint32_t, const uint32_t *)    \
    X(void, CmdBindPipeline, int, VkHandle)                                                                            \
    X(void, CmdCopyBuffer, VkHandle, VkHandle, uint32_t, const VkBufferCopy *)                                         \
    X(void, CmdDispatch, uint32_t, uint32_t, uint32_t)                                                                 \
    X(void, CmdFillBuffer, VkHandle, uint64_t, uint64_t, uint32_t)                                                     \
    X(void, CmdPipelineBarrier, uint32_t, uint32_t, uint32_t, uint32_t, const VkWords *, uint32_t, const void *,       \
      uint32_t, const void *)                                                                                          \
    X(int, CreateBuffer, VK_CREATES)                                                                                   \
    X(int, CreateCommandPool, VK_CREATES)                                                                              \
    X(int, CreateComputePipelines, VkHandle, uint32_t, VK_CREATES)                                                     \
    X(int, CreateDescriptorPool, VK_CREATES)                                                                           \
    X(int, CreateDescriptorSetLayout, VK_CREATES)                                                                      \
    X(int, CreatePipelineLayout, VK_CREATES)                                                                           \
    X(int, CreateSemaphore, VK_CREATES)                                                                                \
    X(int, CreateShaderModule, VK_CREATES)                                                                             \
    X(void, DestroyBuffer, VkHandle, const void *)                                                                     \
    X(void, DestroyCommandPool, VkHandle, const void *)                                                                \
    X(void, DestroyDescriptorPool, VkHandle, const void *)                                                             \
    X(void, DestroyDescriptorSetLayout, VkHandle, const void *)                                                        \
    X(void, DestroyDevice, const void *)                                                                               \
    X(void, DestroyPipeline, VkHandle, const void *)                                                                   \
    X(void, DestroyPipelineLayout, VkHandle, const void *)                                                             \
    X(void, DestroySemaphore, VkHandle, const void *)                                                                  \
    X(void, DestroyShaderModule, VkHandle, const void *)                                                               \
    X(int, EndCommandBuffer)                                                                                           \
    X(void, FreeCommandBuffers, VkHandle, uint32_t, const VkHandle *)                                                  \
    X(void, FreeMemory, VkHandle, const void *)                                                                        \
    X(uint64_t, GetBufferDeviceAddress, const VkBufferDeviceAddressInfo *)                                             \
    X(void, GetBufferMemoryRequirements, VkHandle, VkMemoryRequirements *)                                             \
    X(void, GetDeviceQueue, uint32_t, uint32_t, VkHandle *)                                                            \
    X(int, GetSemaphoreCounterValue, VkHandle, uint64_t *)                                                             \
    X(int, MapMemory, VkHandle, uint64_t, uint64_t, uint32_t, uint8_t **)                                              \
    X(int, QueueSubmit, uint32_t, const VkSubmitInfo *, VkHandle)                                                      \
    X(void, UpdateDescriptorSets, uint32_t, const VkWriteDescriptorSet *, uint32_t, const void *)                      \
    X(int, WaitSemaphores, const VkSemaphoreWaitInfo *, uint64_t)

#define VK_DECLARE(result, name, ...) result (*vk##name)(VkHandle, ##__VA_ARGS__);
typedef struct {
    VK_FUNCTIONS(VK_DECLARE)
} VkFunctions;
