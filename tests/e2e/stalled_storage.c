/* LD_PRELOAD: while the file $STALL_SWITCH exists, every call on a file below $STALL_FOLDER blocks, as on a hard NFS
 * mount without its server. A main thread that blocks appends its pid, the call and the path to $STALL_SWITCH.log. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { CURRENT_FOLDER = -100, APPEND_OR_CREATE = 02101 };
static char folder[2048], switch_file[2048];

__attribute__((constructor)) static void configure(void) {
    snprintf(folder, sizeof folder, "%s", getenv("STALL_FOLDER"));
    snprintf(switch_file, sizeof switch_file, "%s", getenv("STALL_SWITCH"));
}

static int stalled(void) { return *folder && !syscall(SYS_faccessat, CURRENT_FOLDER, switch_file, F_OK); }

static void wait_for_path(const char *call, const char *path) {
    char text[4400];
    if (!path || !*folder || strncmp(path, folder, strlen(folder)) || !stalled()) return;
    if (syscall(SYS_gettid) == getpid()) {
        snprintf(text, sizeof text, "%s.log", switch_file);
        long log = syscall(SYS_openat, CURRENT_FOLDER, text, APPEND_OR_CREATE, 0600);
        syscall(SYS_write, log, text, snprintf(text, sizeof text, "%d %s %s\n", getpid(), call, path));
        syscall(SYS_close, log);
    }
    while (stalled()) usleep(50000);
}

static void wait_for_descriptor(const char *call, long descriptor) {
    char link[64], path[4096] = {0};
    if (!stalled()) return;
    snprintf(link, sizeof link, "/proc/self/fd/%d", (int)descriptor);
    if (readlink(link, path, sizeof path - 1) > 0) wait_for_path(call, path);
}

#define WRAP(name, wait, subject)                                                 \
    long wrapped_##name(long, long, long, long, long) __asm__(#name);             \
    long wrapped_##name(long a, long b, long c, long d, long e) {                 \
        static long (*real)(long, long, long, long, long);                        \
        int error = errno;                                                        \
        if (!real) real = dlsym(RTLD_NEXT, #name);                                \
        wait(#name, subject);                                                     \
        errno = error;                                                            \
        return real(a, b, c, d, e);                                               \
    }
#define BY_PATH(name) WRAP(name, wait_for_path, (char *)a)
#define BY_SECOND_PATH(name) WRAP(name, wait_for_path, (char *)b)
#define BY_DESCRIPTOR(name) WRAP(name, wait_for_descriptor, a)

BY_PATH(open) BY_PATH(open64) BY_PATH(stat64) BY_PATH(lstat64) BY_PATH(statvfs64) BY_PATH(access) BY_PATH(opendir)
BY_PATH(mkdir) BY_PATH(rmdir) BY_PATH(rename) BY_PATH(unlink) BY_PATH(chmod)
BY_SECOND_PATH(openat64) BY_SECOND_PATH(fstatat64) BY_SECOND_PATH(symlink)
BY_DESCRIPTOR(read) BY_DESCRIPTOR(pread64) BY_DESCRIPTOR(write) BY_DESCRIPTOR(writev) BY_DESCRIPTOR(pwrite64)
BY_DESCRIPTOR(fstat64) BY_DESCRIPTOR(ftruncate64) BY_DESCRIPTOR(fsync) BY_DESCRIPTOR(fdatasync) BY_DESCRIPTOR(flock)

/* A Python that was built for glibc before 2.33, such as conda's, calls these instead. */
long __xstat64(long version, long name, long status) { return wrapped_stat64(name, status, 0, 0, 0); }
long __lxstat64(long version, long name, long status) { return wrapped_lstat64(name, status, 0, 0, 0); }
long __fxstat64(long version, long descriptor, long status) { return wrapped_fstat64(descriptor, status, 0, 0, 0); }
long __fxstatat64(long version, long parent, long name, long status, long flags) {
    return wrapped_fstatat64(parent, name, status, flags, 0);
}
