/* With LD_PRELOAD, makes a program see the date SHIFT_S seconds later. The monotonic clock is not changed.
 *
 * The times of files and absolute timeouts are translated too, so a new file is as new as ever, and a file that is
 * unpacked with its recorded time is older. Debian 12's libfaketime breaks Python's sleeps and timeouts.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <semaphore.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <threads.h>
#include <time.h>

#define REAL(name) ({ static __typeof__(&name) real; if (!real) real = dlsym(RTLD_NEXT, #name); real; })
/* A timeout does not name its clock. The monotonic one counts from the boot, so its values are far smaller. */
#define MIN_DATE_S 1000000000

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = REAL(clock_gettime)(clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += SHIFT_S;
    return result;
}

int timespec_get(struct timespec *now, int base) { return clock_gettime(CLOCK_REALTIME, now) == 0 ? base : 0; }

int gettimeofday(struct timeval *now, void *zone) {
    struct timespec precise;
    int result = clock_gettime(CLOCK_REALTIME, &precise);
    TIMESPEC_TO_TIMEVAL(now, &precise);
    return result;
}

time_t time(time_t *out) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return out ? (*out = now.tv_sec) : now.tv_sec;
}

static struct timespec to_real_deadline(struct timespec deadline) {
    if (deadline.tv_sec > MIN_DATE_S) deadline.tv_sec -= SHIFT_S;
    return deadline;
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    struct timespec real_deadline = to_real_deadline(*deadline);
    return REAL(pthread_cond_timedwait)(condition, mutex, &real_deadline);
}

int cnd_timedwait(cnd_t *condition, mtx_t *mutex, const struct timespec *deadline) {
    struct timespec real_deadline = to_real_deadline(*deadline);
    return REAL(cnd_timedwait)(condition, mutex, &real_deadline);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    struct timespec real_deadline = to_real_deadline(*deadline);
    return REAL(sem_timedwait)(semaphore, &real_deadline);
}

static int shift_status(int result, struct stat64 *status) {
    if (result == 0) {
        status->st_atime += SHIFT_S;
        status->st_mtime += SHIFT_S;
        status->st_ctime += SHIFT_S;
    }
    return result;
}

int stat64(const char *path, struct stat64 *status) { return shift_status(REAL(stat64)(path, status), status); }

int lstat64(const char *path, struct stat64 *status) { return shift_status(REAL(lstat64)(path, status), status); }

int fstat64(int fd, struct stat64 *status) { return shift_status(REAL(fstat64)(fd, status), status); }

int fstatat64(int fd, const char *path, struct stat64 *status, int flags) {
    return shift_status(REAL(fstatat64)(fd, path, status, flags), status);
}

static const struct timespec *to_real_times(const struct timespec *times, struct timespec copy[2]) {
    if (!times) return NULL;
    for (int index = 0; index < 2; index++) {
        copy[index] = times[index];
        copy[index].tv_sec -= SHIFT_S; /* ignored with UTIME_NOW and UTIME_OMIT */
    }
    return copy;
}

int utimensat(int fd, const char *path, const struct timespec times[2], int flags) {
    struct timespec copy[2];
    return REAL(utimensat)(fd, path, to_real_times(times, copy), flags);
}

int futimens(int fd, const struct timespec times[2]) {
    struct timespec copy[2];
    return REAL(futimens)(fd, to_real_times(times, copy));
}
