/* Makes the disk of an unmodified server behave like a cloud's network disk. Load it with LD_PRELOAD.
 *
 * Each process has a disk of its own: one queue of 125 MB/s and 3,000 writes a second, and 1 ms for a sync. Reads are free.
 * No real sync is made, so that the servers on one machine do not wait for each other. Use it only for measurements.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { MB_PER_SECOND = 125, WRITES_PER_SECOND = 3000, WRITE_BYTES_MAX = 256 << 10, SYNC_NS = 1000000, SECOND_NS = 1000000000 };

static pthread_mutex_t queue = PTHREAD_MUTEX_INITIALIZER;
/* When the disk has served all writes in its queue. */
static long idle_at_ns;

static long max(long a, long b) { return a > b ? a : b; }

static long now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND_NS + time.tv_nsec;
}

/* The bytes that this thread has written since the last call. Some writes bypass libc, so the kernel counts them. That
 * includes `write` on sockets, which adds Redis' replies and its replication stream. */
static long take_written_bytes(void) {
    static __thread long taken;
    char counters[256] = "";
    int file = open("/proc/thread-self/io", O_RDONLY);
    if (read(file, counters, sizeof counters - 1) <= 0) abort();
    close(file);
    long bytes = atol(strstr(counters, "wchar:") + strlen("wchar:")) - taken;
    taken += bytes;
    return bytes;
}

/* Waits until the disk has this thread's writes, and then for `extra_ns`. */
static int write_back(long extra_ns) {
    long bytes = take_written_bytes();
    long transfer_ns = bytes * 1000 / MB_PER_SECOND;
    long writes = (bytes + WRITE_BYTES_MAX - 1) / WRITE_BYTES_MAX;

    pthread_mutex_lock(&queue);
    long start_ns = max(idle_at_ns, now_ns());
    idle_at_ns = start_ns + max(transfer_ns, writes * SECOND_NS / WRITES_PER_SECOND);
    pthread_mutex_unlock(&queue);

    long end_ns = start_ns + transfer_ns + extra_ns;
    struct timespec end = {end_ns / SECOND_NS, end_ns % SECOND_NS};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL)) continue;
    return 0;
}

int fsync(int file) { return write_back(SYNC_NS); }

int fdatasync(int file) { return write_back(SYNC_NS); }

int sync_file_range(int file, off64_t offset, off64_t length, unsigned flags) { return write_back(0); }

/* Direct writes would wait for the real disk. */
int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(arguments, mode_t) : 0;
    va_end(arguments);
    return syscall(SYS_openat, AT_FDCWD, path, flags & ~O_DIRECT, mode);
}
