/* Preloaded into a Linux process, this gives its C library the behavior of macOS's wherever meshmoe depends on that.
 * Comments name the files of Apple's kernel (xnu-11417) that show each behavior. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <stdint.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static int fail(int error) {
    errno = error;
    return -1;
}

__attribute__((constructor)) static void use_small_stacks(void) {
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, 512 << 10);
    pthread_setattr_default_np(&attributes);
}

/* bsd/kern/kern_mib.c, for Apple silicon with one performance core. */
int sysctlbyname(const char *name, void *value, size_t *size, void *new_value, size_t new_size) {
    static const struct {
        const char *name, *text;
        int32_t number;
    } known[] = {
        {"hw.nperflevels", 0, 2},
        {"hw.perflevel0.name", "Performance"},
        {"hw.perflevel0.physicalcpu", 0, 1},
        {"hw.perflevel1.name", "Efficiency"},
        {"hw.perflevel1.physicalcpu", 0, 2},
        {"hw.optional.neon", 0, 1},
        {"hw.optional.arm.FEAT_DotProd", 0, 1},
        {"kern.maxfilesperproc", 0, 1000},
    };
    for (size_t i = 0; i < sizeof known / sizeof *known; i++) {
        if (!strcmp(name, known[i].name)) {
            *size = known[i].text ? strlen(known[i].text) + 1 : sizeof known[i].number;
            memcpy(value, known[i].text ? (const void *)known[i].text : &known[i].number, *size);
            return new_value || new_size ? fail(EPERM) : 0;
        }
    }
    return fail(ENOENT);
}

/* osfmk/kern/host.c, for a Mac whose RAM is full of active files. Programs and the kernel have 3/16 of it. */
unsigned mach_host_self(void) { return 7; }
int host_statistics64(unsigned host, int flavor, uint32_t *words, uint32_t *count) {
    enum { ACTIVE = 1, WIRED = 3, PURGEABLE = 22, COMPRESSOR = 32, EXTERNAL = 34, COUNT = 38 };
    const uint32_t part = (uint32_t)(sysconf(_SC_PHYS_PAGES) / 16);
    if (host != 7 || flavor != 4 || *count < COUNT) {
        return 4; /* KERN_INVALID_ARGUMENT */
    }
    memset(words, 0, 4 * COUNT);
    words[ACTIVE] = 14 * part;
    words[WIRED] = words[COMPRESSOR] = words[PURGEABLE] = part;
    words[EXTERNAL] = 12 * part;
    return 0;
}

/* osfmk/vm/vm_map.c: MADV_DONTNEED only makes pages inactive. */
int madvise(void *address, size_t size, int advice) {
    return advice == MADV_DONTNEED ? 0 : REAL(madvise)(address, size, advice);
}

/* libsyscall/wrappers/gethostuuid.c */
int gethostuuid(unsigned char *uuid, const struct timespec *timeout) {
    memset(uuid, 0xab, 16);
    return timeout->tv_nsec < 1000000000 ? 0 : fail(EINVAL);
}

/* bsd/sys/fcntl.h: F_FULLFSYNC. A test reads the counter. */
int full_syncs;
int fcntl64(int descriptor, int command, void *argument) {
    if (command == 51) {
        full_syncs++;
        return fsync(descriptor);
    }
    return REAL(fcntl64)(descriptor, command, argument);
}

/* A Python that was built for an older glibc calls this name. */
int fcntl(int descriptor, int command, void *argument) { return fcntl64(descriptor, command, argument); }

/* bsd/netinet/tcp_usrreq.c: a listener's segment size can only be lowered, from 512. */
int setsockopt(int descriptor, int level, int name, const void *value, socklen_t size) {
    if (level == IPPROTO_TCP && name == TCP_MAXSEG) {
        return fail(EINVAL);
    }
    return REAL(setsockopt)(descriptor, level, name, value, size);
}

/* bsd/kern/uipc_usrreq.c: LOCAL_PEERPID. bsd/kern/uipc_socket.c: SO_NWRITE. */
int getsockopt(int descriptor, int level, int name, void *value, socklen_t *size) {
    if (level == 0 && name == 2) {
        return REAL(getsockopt)(descriptor, SOL_SOCKET, SO_PEERCRED, value, size); /* the pid comes first */
    }
    if (level == SOL_SOCKET && name == 0x1024) {
        return ioctl(descriptor, TIOCOUTQ, value);
    }
    if (level == SOL_SOCKET && name == SO_PEERCRED) {
        return fail(ENOPROTOOPT);
    }
    return REAL(getsockopt)(descriptor, level, name, value, size);
}

/* bsd/sys/un.h */
int bind(int descriptor, __CONST_SOCKADDR_ARG address, socklen_t size) {
    const struct sockaddr_un *local = address.__sockaddr_un__;
    if (local->sun_family == AF_UNIX && strnlen(local->sun_path, sizeof local->sun_path) > 103) {
        return fail(EINVAL);
    }
    return REAL(bind)(descriptor, address, size);
}

/* bsd/kern/sys_generic.c: poll reports only on requested directions, and a closed pipe as POLLHUP. */
int poll(struct pollfd *all, nfds_t count, int timeout_ms) {
    int ready = REAL(poll)(all, count, timeout_ms);
    for (nfds_t i = 0; ready > 0 && i < count; i++) {
        if (all[i].revents && !all[i].events) {
            all[i].revents = 0;
            ready--;
        } else if (all[i].revents & POLLERR) {
            all[i].revents = POLLHUP | (all[i].revents & POLLIN);
        }
    }
    return ready;
}
