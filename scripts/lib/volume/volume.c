// A file in memory that is as slow as a cloud volume. scripts/with-volume puts a file system on it.
// usage: volume MOUNT_FILE GIB MIB_PER_SECOND OPERATIONS_PER_SECOND LATENCY_US [cache]
//
// With `cache`, a write is durable only after a flush, and tests/power can cut the power. The
// program then reads commands from standard input, and answers each with a number, or -1:
//   flushes          How many flushes have made writes durable.
//   cut N [TEXT]     Hang at the Nth such flush from now, without performing it; at once if N is 0.
//                    With TEXT, count from the first write that contains it.
//   hangs            1 if it hangs.
//   drain            Respond again, so that killed processes end and the file system can be
//                    unmounted. Nothing that is written from now on lasts.
//   on SEED BYTES P  After drain: of the writes that were in the cache at the cut, keep each piece
//                    of BYTES (0: each whole write) with a chance of P percent. Answers with the
//                    number of dropped bytes.
#define _GNU_SOURCE
#define FUSE_USE_VERSION 35
#include <fuse_lowlevel.h>
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { OPERATION_BYTES = 256 * 1024, QUEUE = 4096 };
// ext4 and btrfs can't mount with a torn superblock, so writes to the disk's start are never torn.
enum { SUPERBLOCKS_END = 128 * 1024 };
static const double BURST_SECONDS = 0.02;

static char *disk;
static size_t disk_bytes;
static double bytes_per_second, operations_per_second, latency;

// Requests complete in order, each once both budgets have paid for it. A flush has no bytes.
static struct pending { fuse_req_t request; char *read_from; size_t bytes; double due; } queue[QUEUE];
static size_t head, tail;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t queued = PTHREAD_COND_INITIALIZER;

// A cached write goes to `disk` at once, and saves the bytes that it replaces.
static struct cached { size_t offset, bytes; char *saved; } *cache;
static size_t cached_count, cached_at_cut;
static bool has_cache;
static enum { ON, HANGING, DRAINING } power;
static long flushes, flushes_until_cut;
static char awaited_text[64];
static pthread_mutex_t cache_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t power_changed = PTHREAD_COND_INITIALIZER;

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static double later(double a, double b) { return a > b ? a : b; }

// Adjacent requests that wait together count as one operation of up to 256 KiB.
static void enqueue(fuse_req_t request, char *read_from, size_t bytes, off_t offset) {
    static double bytes_paid_at, operations_paid_at;
    static off_t previous_end;
    static size_t run;
    pthread_mutex_lock(&lock);
    if (offset != previous_end || head == tail) run = 0;
    size_t before = (run + OPERATION_BYTES - 1) / OPERATION_BYTES;
    run += bytes, previous_end = offset + bytes;
    size_t operations = (run + OPERATION_BYTES - 1) / OPERATION_BYTES - before;
    double t = now();
    bytes_paid_at = later(bytes_paid_at, t - BURST_SECONDS) + bytes / bytes_per_second;
    operations_paid_at = later(operations_paid_at, t - BURST_SECONDS) + operations / operations_per_second;
    double due = later(t, later(bytes_paid_at, operations_paid_at)) + latency;
    queue[tail++ % QUEUE] = (struct pending){request, read_from, bytes, due};
    pthread_cond_signal(&queued);
    pthread_mutex_unlock(&lock);
}

static void *complete(void *unused) {
    for (;;) {
        pthread_mutex_lock(&lock);
        while (head == tail) pthread_cond_wait(&queued, &lock);
        struct pending next = queue[head % QUEUE];
        pthread_mutex_unlock(&lock);
        struct timespec due = {next.due, (next.due - (time_t)next.due) * 1e9};
        if (next.due > now()) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &due, NULL);
        pthread_mutex_lock(&lock);
        head++;
        pthread_mutex_unlock(&lock);
        if (next.read_from) fuse_reply_buf(next.request, next.read_from, next.bytes);
        else if (next.bytes) fuse_reply_write(next.request, next.bytes);
        else fuse_reply_err(next.request, 0);
    }
    return unused;
}

static char *copy_from_disk(size_t offset, size_t bytes) {
    char *copy = malloc(bytes);
    if (!copy) abort();
    return memcpy(copy, disk + offset, bytes);
}

static void wait_while_hanging(void) {
    while (power == HANGING) pthread_cond_wait(&power_changed, &cache_lock);
}

static void write_to_cache(const char *from, size_t bytes, size_t offset) {
    static size_t capacity;
    pthread_mutex_lock(&cache_lock);
    wait_while_hanging();
    if (*awaited_text && memmem(from, bytes, awaited_text, strlen(awaited_text))) *awaited_text = 0;
    if (cached_count == capacity) {
        capacity = 2 * capacity + 64;
        cache = realloc(cache, capacity * sizeof *cache);
        if (!cache) abort();
    }
    cache[cached_count++] = (struct cached){offset, bytes, copy_from_disk(offset, bytes)};
    memcpy(disk + offset, from, bytes);
    pthread_mutex_unlock(&cache_lock);
}

static void empty_cache(void) {
    while (cached_count) free(cache[--cached_count].saved);
}

static void cut_power(void) {
    if (power == ON) power = HANGING, cached_at_cut = cached_count;
    flushes_until_cut = 0, *awaited_text = 0;
}

// Undoes the cached writes, newest first. Each then has its own bytes saved.
static void undo_cached_writes(void) {
    for (size_t index = cached_count; index--;) {
        struct cached *write = &cache[index];
        char *own = copy_from_disk(write->offset, write->bytes);
        memcpy(disk + write->offset, write->saved, write->bytes);
        free(write->saved);
        write->saved = own;
    }
}

static size_t power_on(long seed, size_t piece_bytes, int kept_percent) {
    size_t dropped_bytes = 0;
    undo_cached_writes();
    srand48(seed);
    for (struct cached *write = cache; write < cache + cached_at_cut; write++) {
        for (size_t done = 0, bytes; done < write->bytes; done += bytes) {
            size_t offset = write->offset + done;
            bytes = piece_bytes && offset >= SUPERBLOCKS_END ? piece_bytes - offset % piece_bytes : write->bytes;
            if (bytes > write->bytes - done) bytes = write->bytes - done;
            if (lrand48() % 100 < kept_percent) memcpy(disk + offset, write->saved + done, bytes);
            else dropped_bytes += bytes;
        }
    }
    empty_cache();
    power = ON;
    return dropped_bytes;
}

static long run_command(const char *line) {
    long seed, piece_bytes, kept_percent;
    char text[sizeof awaited_text] = "";
    if (!strcmp(line, "flushes\n")) return flushes;
    if (!strcmp(line, "hangs\n")) return power == HANGING;
    if (sscanf(line, "cut %ld %63s", &flushes_until_cut, text) >= 1) {
        strcpy(awaited_text, text);
        if (!flushes_until_cut) cut_power();
        return 0;
    }
    if (!strcmp(line, "drain\n")) {
        cut_power();
        power = DRAINING;
        pthread_cond_signal(&power_changed);
        return 0;
    }
    if (power == DRAINING && sscanf(line, "on %ld %ld %ld", &seed, &piece_bytes, &kept_percent) == 3)
        return power_on(seed, piece_bytes, kept_percent);
    return -1;
}

// The end of the input drains the disk, so that it doesn't hang for ever after its test has died.
static void *read_commands(void *unused) {
    signal(SIGPIPE, SIG_IGN);
    for (bool is_open = true; is_open;) {
        char line[128];
        is_open = fgets(line, sizeof line, stdin);
        pthread_mutex_lock(&cache_lock);
        long answer = run_command(is_open ? line : "drain\n");
        pthread_mutex_unlock(&cache_lock);
        if (is_open) dprintf(STDOUT_FILENO, "%ld\n", answer);
    }
    return unused;
}

static void on_init(void *data, struct fuse_conn_info *connection) { connection->max_background = 512; }

static void on_getattr(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file) {
    struct stat s = {.st_ino = inode, .st_mode = S_IFREG | 0600, .st_nlink = 1, .st_size = disk_bytes};
    fuse_reply_attr(request, &s, 1e6);
}

static void on_read(fuse_req_t request, fuse_ino_t inode, size_t bytes, off_t offset, struct fuse_file_info *file) {
    if (offset + bytes > disk_bytes) fuse_reply_err(request, EINVAL);
    else enqueue(request, disk + offset, bytes, offset);
}

static void on_write(fuse_req_t request, fuse_ino_t inode, const char *from, size_t bytes, off_t offset,
                     struct fuse_file_info *file) {
    if (offset + bytes > disk_bytes) { fuse_reply_err(request, ENOSPC); return; }
    if (has_cache) write_to_cache(from, bytes, offset);
    else memcpy(disk + offset, from, bytes);
    enqueue(request, NULL, bytes, offset);
}

// The loop driver turns a flush of its device into an fsync of this file.
static void on_fsync(fuse_req_t request, fuse_ino_t inode, int only_data, struct fuse_file_info *file) {
    pthread_mutex_lock(&cache_lock);
    if (cached_count && flushes_until_cut && !*awaited_text && !--flushes_until_cut) cut_power();
    wait_while_hanging();
    if (power == ON && cached_count) flushes++, empty_cache();
    pthread_mutex_unlock(&cache_lock);
    enqueue(request, NULL, 0, 0);
}

int main(int count, char **words) {
    has_cache = count == 7 && !strcmp(words[6], "cache");
    if (count != 6 && !has_cache) return 2;
    disk_bytes = (size_t)atoi(words[2]) << 30;
    bytes_per_second = atof(words[3]) * (1 << 20), operations_per_second = atof(words[4]), latency = atof(words[5]) / 1e6;
    disk = mmap(NULL, disk_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (disk == MAP_FAILED) return 1;
    madvise(disk, disk_bytes, MADV_HUGEPAGE);
    if (!has_cache) memset(disk, 0, disk_bytes); // page faults would disturb a measurement
    struct fuse_lowlevel_ops handlers = {.init = on_init, .getattr = on_getattr, .read = on_read, .write = on_write};
    if (has_cache) handlers.fsync = on_fsync;
    struct fuse_args arguments = FUSE_ARGS_INIT(1, words);
    struct fuse_session *fuse = fuse_session_new(&arguments, &handlers, sizeof handlers, NULL);
    if (!fuse || fuse_session_mount(fuse, words[1])) return 1;
    pthread_t thread;
    pthread_create(&thread, NULL, complete, NULL);
    if (has_cache) pthread_create(&thread, NULL, read_commands, NULL);
    return fuse_session_loop(fuse);
}
