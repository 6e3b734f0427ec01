/* Preloaded into a process, this fails one of the calls with which Python and SQLite change files. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/types.h>

enum { NONE, FULL, IO_ERROR, KILL, FLIP };

static int fault, at, calls;

/* Have the call with a number fail, counted from now. A full disk then stays full. */
void arm(int new_fault, int new_at) {
    fault = new_fault;
    at = new_at;
    calls = 0;
}

int calls_so_far(void) { return calls; }

static int fails(int needs_space) {
    int number = __atomic_fetch_add(&calls, 1, __ATOMIC_RELAXED);
    if (fault == KILL && number == at) {
        raise(SIGKILL);
    }
    if (fault == IO_ERROR && number == at) {
        return errno = EIO;
    }
    if (fault == FULL && number >= at && needs_space) {
        return errno = ENOSPC;
    }
    return 0;
}

static int is_file(int descriptor) {
    struct stat info;
    return descriptor > 2 && !fstat(descriptor, &info) && S_ISREG(info.st_mode);
}

/* Return the data of the call that `fails` has just counted: a copy with one wrong bit, if that is its fault. */
static const void *written(const void *data, size_t size) {
    if (fault != FLIP || calls != at + 1 || !size) {
        return data;
    }
    char *copy = memcpy(malloc(size), data, size);
    copy[size - 1 - (size_t)at * 7 % (size < 40 ? size : 40)] ^= 1; /* SQLite fills a page from its end. */
    return copy;
}

#define WRAP(type, name, parameters, arguments, has_failed)                                                            \
    type name parameters {                                                                                             \
        if (has_failed)                                                                                                \
            return -1;                                                                                                 \
        return ((type(*) parameters)dlsym(RTLD_NEXT, #name))arguments;                                                 \
    }

WRAP(ssize_t, write, (int file, const void *data, size_t size),
     (file, is_file(file) ? written(data, size) : data, size), is_file(file) && fails(1))
WRAP(ssize_t, pwrite, (int file, const void *data, size_t size, off_t to), (file, written(data, size), size, to),
     fails(1))
WRAP(ssize_t, pwrite64, (int file, const void *data, size_t size, off64_t to), (file, written(data, size), size, to),
     fails(1))
WRAP(int, ftruncate, (int file, off_t size), (file, size), fails(0))
WRAP(int, ftruncate64, (int file, off64_t size), (file, size), fails(0))
WRAP(int, rename, (const char *from, const char *to), (from, to), fails(0))
WRAP(int, unlink, (const char *path), (path), fails(0))

/* A kill loses nothing that the kernel has, so the test need not wait for the disk. */
int fsync(int file) { return fails(1) ? -1 : 0; }
int fdatasync(int file) { return fails(1) ? -1 : 0; }
