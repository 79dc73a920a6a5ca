// Preloaded into a node, this delays each read of the threads named THREAD by DELAY_MS, or until
// the file SWITCH is gone. The compiler's command line defines the three.

#define _GNU_SOURCE
#include <string.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t position) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    for (int ms = 0; ms < DELAY_MS && !strcmp(thread, THREAD) && !access(SWITCH, F_OK); ms += 10)
        usleep(10000);
    return preadv(file, &(struct iovec){buffer, bytes}, 1, position);
}
