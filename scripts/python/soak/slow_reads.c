// Preloaded into a node, this gives the partitions' files the speed of a cloud volume. A read that
// the page cache can't serve takes 0.7 ms, and all such reads share 125 MB/s and 3,000 operations a
// second. With SKIP_SYNCS set, syncs do nothing, so that a history is built quickly.

#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { DESCRIPTORS = 1 << 20, ROUND_TRIP_NS = 700000, NS_PER_BYTE = 8, NS_PER_READ = 333333 };
enum { FAST, BUFFERED, DIRECT };

static char kinds[DESCRIPTORS];
static pthread_mutex_t volume = PTHREAD_MUTEX_INITIALIZER;
static long busy_until_ns;

int open64(const char *path, int flags, ...) {
    va_list more;
    va_start(more, flags);
    int file = openat(AT_FDCWD, path, flags, va_arg(more, int));
    va_end(more);
    if (file < 0 || file >= DESCRIPTORS) return file;
    kinds[file] = !strstr(path, "/topics/") ? FAST : flags & O_DIRECT ? DIRECT : BUFFERED;
    // The kernel would read ahead at the real disk's speed.
    if (kinds[file] == BUFFERED) posix_fadvise(file, 0, 0, POSIX_FADV_RANDOM);
    return file;
}

// Returns when the volume would complete a read that starts now.
static struct timespec queue_read(long bytes) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long now_ns = now.tv_sec * 1000000000 + now.tv_nsec, transfer_ns = bytes * NS_PER_BYTE;
    pthread_mutex_lock(&volume);
    long start_ns = busy_until_ns > now_ns ? busy_until_ns : now_ns;
    busy_until_ns = start_ns + (transfer_ns > NS_PER_READ ? transfer_ns : NS_PER_READ);
    pthread_mutex_unlock(&volume);
    long end_ns = start_ns + transfer_ns + ROUND_TRIP_NS;
    return (struct timespec){end_ns / 1000000000, end_ns % 1000000000};
}

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t position) {
    struct iovec part = {buffer, bytes};
    char kind = file >= 0 && file < DESCRIPTORS ? kinds[file] : FAST;
    if (kind == FAST) return preadv(file, &part, 1, position);
    if (kind == BUFFERED && preadv2(file, &part, 1, position, RWF_NOWAIT) == (ssize_t)bytes)
        return bytes;
    struct timespec end = queue_read(bytes);
    ssize_t result = preadv(file, &part, 1, position);
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL);
    return result;
}

int fsync(int file) { return getenv("SKIP_SYNCS") ? 0 : syscall(SYS_fsync, file); }
int fdatasync(int file) { return getenv("SKIP_SYNCS") ? 0 : syscall(SYS_fdatasync, file); }
