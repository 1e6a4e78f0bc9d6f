/* Records which thread of an unmodified server frees disk space, and makes that slow. Load it with LD_PRELOAD.
 *
 * Space is freed by a truncation, by a punched hole, and when a file has lost both its last name and its last descriptor.
 * The thread that makes the call pays for it, and the others continue. Calls that bypass libc are not seen.
 *
 *   FREEING_MS_PER_MIB  the time that freeing takes
 *   FREEING_LOG         a file that gets a line for each such call: the thread's name, the bytes and the path, with tabs
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { MIB = 1 << 20, BLOCK_BYTES = 512, SECOND_NS = 1000000000 };

/* Without it, two threads that close the same file could each leave the cost to the other. */
static pthread_mutex_t closing = PTHREAD_MUTEX_INITIALIZER;
static long ms_per_mib;
static int log_file;

__attribute__((constructor)) static void begin(void) {
    ms_per_mib = atol(getenv("FREEING_MS_PER_MIB"));
    log_file = open(getenv("FREEING_LOG"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    if (log_file < 0) abort();
}

static long taken_bytes(int file) {
    struct stat status;
    return fstat(file, &status) ? 0 : status.st_blocks * BLOCK_BYTES;
}

static void record(int file, long bytes) {
    char thread[16], link[32], path[PATH_MAX] = "";
    prctl(PR_GET_NAME, thread);
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0) abort();
    dprintf(log_file, "%s\t%ld\t%s\n", thread, bytes, path);
}

static void wait_for(long bytes) {
    long ns = (double)bytes / MIB * ms_per_mib * 1e6;
    struct timespec left = {ns / SECOND_NS, ns % SECOND_NS};
    while (clock_nanosleep(CLOCK_MONOTONIC, 0, &left, &left)) continue;
}

/* Charges for what a call with this `result` has taken from the file. */
static int after_shrinking(int file, long bytes_before, int result) {
    long bytes = result ? 0 : bytes_before - taken_bytes(file);
    if (bytes > 0) {
        record(file, bytes);
        wait_for(bytes);
    }
    return result;
}

int ftruncate64(int file, off64_t length) {
    long bytes = taken_bytes(file);
    return after_shrinking(file, bytes, syscall(SYS_ftruncate, file, length));
}

int fallocate64(int file, int mode, off64_t offset, off64_t length) {
    long bytes = taken_bytes(file);
    return after_shrinking(file, bytes, syscall(SYS_fallocate, file, mode, offset, length));
}

static bool has_other_descriptor(int file, const struct stat *status) {
    DIR *descriptors = opendir("/proc/self/fd");
    if (!descriptors) abort();
    bool is_found = false;
    for (struct dirent *entry; !is_found && (entry = readdir(descriptors));) {
        struct stat other;
        if (entry->d_name[0] == '.' || atoi(entry->d_name) == file || fstat(atoi(entry->d_name), &other)) continue;
        is_found = other.st_dev == status->st_dev && other.st_ino == status->st_ino;
    }
    closedir(descriptors);
    return is_found;
}

int close(int file) {
    struct stat status;
    if (fstat(file, &status) || !S_ISREG(status.st_mode) || status.st_nlink || !status.st_blocks)
        return syscall(SYS_close, file);

    pthread_mutex_lock(&closing);
    long bytes = has_other_descriptor(file, &status) ? 0 : status.st_blocks * BLOCK_BYTES;
    if (bytes) record(file, bytes);
    int result = syscall(SYS_close, file);
    pthread_mutex_unlock(&closing);
    wait_for(bytes);
    return result;
}

/* A file is kept open while its name goes, so that `close` decides whether that has freed it. */
static int keep(int directory, const char *path) { return openat(directory, path, O_PATH | O_NOFOLLOW | O_CLOEXEC); }

static int release(int kept, int result) {
    int error = errno;
    if (kept >= 0) close(kept);
    errno = error;
    return result;
}

int unlinkat(int directory, const char *path, int flags) {
    int kept = keep(directory, path);
    return release(kept, syscall(SYS_unlinkat, directory, path, flags));
}

int unlink(const char *path) { return unlinkat(AT_FDCWD, path, 0); }

int rename(const char *from, const char *to) {
    int kept = keep(AT_FDCWD, to);
    return release(kept, renameat(AT_FDCWD, from, AT_FDCWD, to));
}
