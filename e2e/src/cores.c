/* Preload this to make a process see CORES cores. Its threads still share the real ones. */
#define _LARGEFILE64_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <string.h>

int sched_getaffinity(int pid, size_t size, unsigned char *set) {
    (void)pid;
    memset(set, 0, size);
    for (size_t core = 0; core < CORES && core / 8 < size; core++) {
        set[core / 8] |= 1 << core % 8;
    }
    return 0;
}

/* Rust would report no more cores than a container's CPU quota. */
int open64(const char *path, int flags, ...) {
    if (strstr(path, "/cpu.max") || strstr(path, "/cpu.cfs_quota_us")) {
        errno = ENOENT;
        return -1;
    }
    va_list rest;
    va_start(rest, flags);
    mode_t mode = va_arg(rest, mode_t);
    va_end(rest);
    return openat64(AT_FDCWD, path, flags, mode);
}
