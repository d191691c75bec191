/* Preloaded into a rank, logs its file operations below STORAGE_ROOT, and fails one of them.

   That one is call number STORAGE_CALL of the function STORAGE_FUNCTION on a path that matches STORAGE_PATH.
   STORAGE_FAULT is "eio" (once), "enospc" (also every later operation that takes space) or "kill". Each operation is
   a line of STORAGE_LOG: function, effect, outcome and path. The variables are read at each call, because the rank is
   forked from a process that has none.

   STORAGE_BUCKET names a mounted bucket whose refusals apply to the output and the checkpoints: "gcsfuse" renames no
   folder, and "mountpoint" no file of zrun's checkpoints either. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum effect { READS = 'r', CHANGES = 'c', TAKES_SPACE = 's', CREATES };

static int matching_calls;
static int is_full;

/* Without a name, the path is that of the descriptor itself. */
static void find_path(int descriptor, const char *name, char *path) {
    if (name && name[0] == '/') {
        snprintf(path, PATH_MAX, "%s", name);
        return;
    }
    char link[40] = "/proc/self/cwd";
    if (descriptor != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    long length = readlink(link, path, PATH_MAX / 2);
    if (length < 0) length = 0;
    snprintf(path + length, PATH_MAX - length, "%s%s", name ? "/" : "", name ? name : "");
}

static void record(const char *operation, enum effect effect, const char *outcome, const char *path) {
    char line[PATH_MAX + 100];
    int length = snprintf(line, sizeof line, "%s %c %s %s\n", operation, effect, outcome, path);
    int log = syscall(SYS_openat, AT_FDCWD, getenv("STORAGE_LOG"), O_WRONLY | O_APPEND | O_CREAT, 0600);
    syscall(SYS_write, log, line, length);
    syscall(SYS_close, log);
}

static int fails(const char *operation, enum effect effect, int descriptor, const char *name) {
    const char *root = getenv("STORAGE_ROOT");
    if (!root) return 0;
    int earlier_errno = errno;
    char path[PATH_MAX];
    find_path(descriptor, name, path);
    errno = earlier_errno;
    if (strncmp(path, root, strlen(root))) return 0;

    /* What exists takes no more space, and only a rename or a truncation changes it. */
    int exists = name && effect != READS && !syscall(SYS_faccessat, AT_FDCWD, path, F_OK);
    if (effect == CREATES) effect = exists ? READS : TAKES_SPACE;
    else if (exists) effect = CHANGES;

    const char *relative = path + strlen(root);
    const char *fault = getenv("STORAGE_FAULT");
    int matches = !strcmp(operation, getenv("STORAGE_FUNCTION")) && !fnmatch(getenv("STORAGE_PATH"), relative, 0);
    int is_point = matches && __atomic_add_fetch(&matching_calls, 1, __ATOMIC_SEQ_CST) == atoi(getenv("STORAGE_CALL"));
    if (is_point && !strcmp(fault, "enospc")) is_full = 1;
    int is_hit = is_full ? effect == TAKES_SPACE : is_point;
    record(operation, effect, is_hit ? fault : "ok", relative);

    if (is_hit && !strcmp(fault, "kill")) raise(SIGKILL);
    errno = earlier_errno;
    if (is_hit) errno = is_full ? ENOSPC : EIO;
    return is_hit;
}

static enum effect of_flags(int flags) {
    return (flags & O_TRUNC) ? TAKES_SPACE : (flags & O_CREAT) ? CREATES : READS;
}

/* Every argument of these functions fits a register, so one signature serves all. */
#define WRAP(function, failure, effect, descriptor, name)                                      \
    long wrapped_##function(long, long, long, long, long) __asm__(#function);                  \
    long wrapped_##function(long a, long b, long c, long d, long e) {                          \
        static long (*real)(long, long, long, long, long);                                     \
        if (!real) real = dlsym(RTLD_NEXT, #function);                                         \
        if (fails(#function, effect, (int)(descriptor), (const char *)(name))) return failure; \
        return real(a, b, c, d, e);                                                            \
    }
#define BY_NAME(function, effect) WRAP(function, -1, effect, AT_FDCWD, a)
#define IN_FOLDER(function, effect) WRAP(function, -1, effect, a, b)
#define BY_DESCRIPTOR(function, effect) WRAP(function, -1, effect, a, 0)

BY_NAME(open, of_flags(b))
BY_NAME(open64, of_flags(b))
BY_NAME(stat, READS)
BY_NAME(stat64, READS)
BY_NAME(lstat, READS)
BY_NAME(lstat64, READS)
BY_NAME(statvfs64, READS)
BY_NAME(mkdir, CREATES)
BY_NAME(rmdir, CHANGES)
BY_NAME(unlink, CHANGES)

IN_FOLDER(openat, of_flags(c))
IN_FOLDER(openat64, of_flags(c))
IN_FOLDER(fstatat64, READS)
IN_FOLDER(mkdirat, CREATES)
IN_FOLDER(unlinkat, CHANGES)

/* A Python that was built for glibc before 2.33, such as conda's, calls these instead. */
long __xstat64(long version, long name, long status) { return wrapped_stat64(name, status, 0, 0, 0); }
long __lxstat64(long version, long name, long status) { return wrapped_lstat64(name, status, 0, 0, 0); }
long __fxstatat64(long version, long folder, long name, long status, long flags) {
    return wrapped_fstatat64(folder, name, status, flags, 0);
}

BY_DESCRIPTOR(read, READS)
BY_DESCRIPTOR(pread64, READS)
BY_DESCRIPTOR(preadv64, READS)
BY_DESCRIPTOR(preadv64v2, READS)
BY_DESCRIPTOR(flock, READS)
BY_DESCRIPTOR(write, TAKES_SPACE)
BY_DESCRIPTOR(writev, TAKES_SPACE)
BY_DESCRIPTOR(pwrite64, TAKES_SPACE)
BY_DESCRIPTOR(ftruncate64, CHANGES)

WRAP(opendir, 0, READS, AT_FDCWD, a)
WRAP(fdopendir, 0, READS, a, 0)
WRAP(fopen, 0, *(char *)b == 'r' ? READS : TAKES_SPACE, AT_FDCWD, a)
WRAP(fopen64, 0, *(char *)b == 'r' ? READS : TAKES_SPACE, AT_FDCWD, a)

/* These are logged under their target. */
WRAP(link, -1, TAKES_SPACE, AT_FDCWD, b)
WRAP(symlink, -1, TAKES_SPACE, AT_FDCWD, b)
WRAP(renameat, -1, TAKES_SPACE, c, d)
WRAP(renameat2, -1, TAKES_SPACE, c, d)
WRAP(linkat, -1, TAKES_SPACE, c, d)

static int refusal_of(const char *source) {
    const char *bucket = getenv("STORAGE_BUCKET");
    int is_of_zrun = strstr(source, "/run/checkpoints/") != 0;
    if (!bucket || !*bucket || !(is_of_zrun || strstr(source, "/out/"))) return 0;
    if (is_of_zrun && !strcmp(bucket, "mountpoint")) return ENOSYS;

    char inside[PATH_MAX];
    snprintf(inside, sizeof inside, "%s/.", source);
    return syscall(SYS_faccessat, AT_FDCWD, inside, F_OK) ? 0 : EMFILE;
}

int rename(const char *source, const char *target) {
    int refusal = refusal_of(source);
    if (refusal) errno = refusal;
    if (refusal || fails("rename", TAKES_SPACE, AT_FDCWD, target)) return -1;
    return syscall(SYS_renameat2, AT_FDCWD, source, AT_FDCWD, target, 0);
}

/* A kill loses nothing that was written, so waiting for the disk would only take time. */
int fsync(int descriptor) { return fails("fsync", READS, descriptor, 0) ? -1 : 0; }
