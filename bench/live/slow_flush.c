/* With LD_PRELOAD, adds DELAY_US to each fsync and fdatasync, and counts them.
 *
 * Each process keeps its count in the file COUNTS_DIRECTORY/PID, as a native 64-bit integer.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static uint64_t *count;

__attribute__((constructor)) static void map_count(void) {
    char path[sizeof COUNTS_DIRECTORY + 16];
    snprintf(path, sizeof path, "%s/%d", COUNTS_DIRECTORY, getpid());
    int fd = open(path, O_RDWR | O_CREAT, 0600);
    if (fd < 0 || ftruncate(fd, sizeof *count) < 0) abort();
    count = mmap(NULL, sizeof *count, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (count == MAP_FAILED) abort();
    close(fd);
}

static int flush(long number, int fd) {
    __atomic_fetch_add(count, 1, __ATOMIC_RELAXED);
    if (DELAY_US) usleep(DELAY_US);
    return syscall(number, fd);
}

int fsync(int fd) { return flush(SYS_fsync, fd); }

int fdatasync(int fd) { return flush(SYS_fdatasync, fd); }
