/* With LD_PRELOAD, this stands in for Linux's `xe` driver, so that Mesa's ANV opens an Intel GPU that is not there.
 * Memory can be allocated and mapped, and every submission finishes at once, without effect. Debian packages such a
 * library for AMD's GPUs (mesa-drm-shim), but none for Intel's.
 *
 *     ABSENT_INTEL_GPU="e20b 20 8 12"   the PCI id, Xe cores, vector engines per core, GiB of memory (0 if integrated)
 */
#define _GNU_SOURCE
#include <xe_drm.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <xf86drm.h>

#define PAGE_BYTES (64 << 10)

static unsigned pci_id, cores, core_engines, memory_gib;
static struct stat node; /* a sparse file, in which a buffer's handle is the number of its first page */
static char node_path[32];
static _Atomic uint32_t next_page = 1;

/* -- libdrm's list of GPUs ----------------------------------------------------------------------------------------- */

int drmGetDevice2(int fd, uint32_t flags, drmDevicePtr *found) {
    static char *nodes[DRM_NODE_MAX] = {node_path, node_path, node_path};
    static drmPciBusInfo bus;
    static drmPciDeviceInfo pci = {.vendor_id = 0x8086};
    static drmDevice device = {nodes, 1 << DRM_NODE_RENDER, DRM_BUS_PCI, {&bus}, {&pci}};
    if (!pci_id) {
        const int file = memfd_create("absent GPU", MFD_CLOEXEC);
        if (sscanf(getenv("ABSENT_INTEL_GPU"), "%x %u %u %u", &pci_id, &cores, &core_engines, &memory_gib) != 4 ||
            ftruncate(file, 1ll << 40) || fstat(file, &node)) {
            abort();
        }
        snprintf(node_path, sizeof node_path, "/proc/self/fd/%d", file);
        pci.device_id = pci_id;
    }
    *found = &device;
    return 0;
}
int drmGetDevices2(uint32_t flags, drmDevicePtr found[], int most) { return found ? !drmGetDevice2(-1, 0, found) : 1; }
void drmFreeDevice(drmDevicePtr *device) {}
void drmFreeDevices(drmDevicePtr devices[], int count) {}

/* -- the kernel's driver ------------------------------------------------------------------------------------------- */

/* The caller asks for the size of an answer first, and then for its bytes. */
static int answer_bytes(struct drm_xe_device_query *query, size_t at, const void *bytes, size_t count) {
    if (query->size) {
        memcpy((char *)query->data + at, bytes, count);
    }
    query->size = at + count;
    return 0;
}
static int answer_list(struct drm_xe_device_query *query, uint64_t count, const void *items, size_t item_bytes) {
    if (query->size) {
        memcpy((char *)query->data, &count, sizeof count);
    }
    return answer_bytes(query, sizeof count, items, count * item_bytes);
}
static int answer(struct drm_xe_device_query *query) {
    const uint64_t own_bytes = (uint64_t)memory_gib << 30;
    const uint64_t ram_bytes = (uint64_t)sysconf(_SC_PHYS_PAGES) * sysconf(_SC_PAGESIZE);
    const struct drm_xe_engine engines[] = {{{DRM_XE_ENGINE_CLASS_RENDER}}, {{DRM_XE_ENGINE_CLASS_COMPUTE}}};
    const struct drm_xe_mem_region regions[] = {{DRM_XE_MEM_REGION_CLASS_SYSMEM, 0, 4096, ram_bytes / 2},
                                                {DRM_XE_MEM_REGION_CLASS_VRAM, 1, PAGE_BYTES, own_bytes, 0, own_bytes}};
    const uint64_t config[] = {pci_id, own_bytes ? DRM_XE_QUERY_CONFIG_FLAG_HAS_VRAM : 0, PAGE_BYTES, 48, 1};
    const struct drm_xe_gt gt = {.reference_clock = 19200000};
    /* Lists of keys, lengths and values: the vector engines of a core, their threads, and the KiB for vertices. */
    const uint32_t hardware[][3] = {{3, 1, core_engines}, {15, 1, 8}, {68, 1, 768}};
    const uint32_t topology[][4] = {{DRM_XE_TOPO_DSS_GEOMETRY << 16, 8, (1ull << cores) - 1},
                                    {DRM_XE_TOPO_EU_PER_DSS << 16, 8, (1u << core_engines) - 1},
                                    {DRM_XE_TOPO_L3_BANK << 16, 8, 0xff}};
    switch (query->query) {
    case DRM_XE_DEVICE_QUERY_ENGINES:
        return answer_list(query, 2, engines, sizeof *engines);
    case DRM_XE_DEVICE_QUERY_MEM_REGIONS:
        return answer_list(query, own_bytes ? 2 : 1, regions, sizeof *regions);
    case DRM_XE_DEVICE_QUERY_CONFIG:
        return answer_list(query, 5, config, sizeof *config);
    case DRM_XE_DEVICE_QUERY_GT_LIST:
        return answer_list(query, 1, &gt, sizeof gt);
    case DRM_XE_DEVICE_QUERY_GT_TOPOLOGY:
        return answer_bytes(query, 0, topology, sizeof topology);
    case DRM_XE_DEVICE_QUERY_HWCONFIG:
        return answer_bytes(query, 0, hardware, sizeof hardware);
    default:
        errno = EINVAL;
        return -1;
    }
}
int ioctl(int fd, unsigned long request, void *argument) {
    struct stat file;
    if (!pci_id || fstat(fd, &file) || file.st_dev != node.st_dev || file.st_ino != node.st_ino) {
        return syscall(SYS_ioctl, fd, request, argument);
    }
    switch ((unsigned)request) {
    case DRM_IOCTL_XE_DEVICE_QUERY:
        return answer(argument);
    case DRM_IOCTL_VERSION: {
        struct drm_version *version = argument;
        version->name_len = version->date_len = version->desc_len = 2;
        if (version->name) {
            memcpy(version->name, "xe", 2);
        }
        return 0;
    }
    case DRM_IOCTL_GET_CAP:
        ((struct drm_get_cap *)argument)->value = 1;
        return 0;
    case DRM_IOCTL_SYNCOBJ_CREATE:
        ((struct drm_syncobj_create *)argument)->handle = 1;
        return 0;
    case DRM_IOCTL_XE_VM_CREATE:
        ((struct drm_xe_vm_create *)argument)->vm_id = 1;
        return 0;
    case DRM_IOCTL_XE_GEM_CREATE: {
        struct drm_xe_gem_create *buffer = argument;
        const uint32_t pages = (buffer->size + PAGE_BYTES - 1) / PAGE_BYTES;
        buffer->handle = (next_page += pages) - pages;
        return 0;
    }
    case DRM_IOCTL_XE_GEM_MMAP_OFFSET: {
        struct drm_xe_gem_mmap_offset *place = argument;
        place->offset = (uint64_t)place->handle * PAGE_BYTES;
        return 0;
    }
    default:
        return 0;
    }
}
