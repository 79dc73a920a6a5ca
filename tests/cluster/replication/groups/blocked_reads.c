// Preloaded into a node, this blocks the reads of its reader threads while the file that
// READS_BLOCKED_BY names exists.

#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t position) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    while (!strcmp(thread, "wal-reader") && !access(getenv("READS_BLOCKED_BY"), F_OK)) usleep(10000);
    return preadv(file, &(struct iovec){buffer, bytes}, 1, position);
}
