/* Preloaded into CPython, this adds up the CPU time for which the process holds the interpreter lock. Unlike wall time, that
 * does not depend on what else the machine does. The file $LOCK_TIME_DIR/PID holds the sum: nanoseconds, as an int64_t.
 *
 * The lock's state is a part of _PyRuntime, and contains in this order: a condition that a thread signals when it drops the
 * lock, a mutex, and a condition that it signals when it has taken the lock. The interpreter begins by taking it. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

struct lock {
    pthread_cond_t dropped;
    pthread_mutex_t mutex;
    pthread_cond_t taken;
};

static struct lock *lock;
static int64_t *held_ns;
static __thread int64_t taken_at_ns;

static int64_t thread_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static void begin_if_lock(pthread_cond_t *condition) {
    Dl_info symbol;
    char path[PATH_MAX];
    if (!dladdr(condition, &symbol) || !symbol.dli_sname || strcmp(symbol.dli_sname, "_PyRuntime")) return;
    snprintf(path, sizeof path, "%s/%d", getenv("LOCK_TIME_DIR"), getpid());
    int fd = open(path, O_RDWR | O_CREAT, 0600);
    if (fd < 0 || ftruncate(fd, sizeof *held_ns) ||
        (held_ns = mmap(NULL, sizeof *held_ns, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0)) == MAP_FAILED) {
        perror(path);
        abort();
    }
    close(fd);
    lock = (struct lock *)((char *)(condition + 1) - sizeof *lock);
}

int pthread_cond_signal(pthread_cond_t *condition) {
    static int (*next)(pthread_cond_t *);
    if (!next) next = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2") ?: dlsym(RTLD_NEXT, "pthread_cond_signal");
    if (!lock) begin_if_lock(condition);
    /* Threads signal both conditions under the mutex, so the sum needs no lock of its own. */
    if (lock && condition == &lock->taken) taken_at_ns = thread_ns();
    if (lock && condition == &lock->dropped) *held_ns += thread_ns() - taken_at_ns;
    return next(condition);
}
