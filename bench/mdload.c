/* mdload: metadata operations on a directory, from T threads, each in its own subdirectory.
 *
 *   mdload DIR THREADS FILES PHASE[,PHASE...]
 *
 * Prints one JSON line a phase: operations, errors and the first errno. A phase starts on all threads at once.
 * A barrier (fsync of DIR) follows it; durable_s is the time of both. Each phase expects what earlier ones left:
 *
 *   mkdir rmdir     d<k>   directories
 *   create rename   f<k>   empty files; rename leaves r<k>
 *   unlink          r<k>
 *   write4k         w<k>   files of 4 KiB
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { PATH_BYTES = 4096, BLOCK = 4096 };

struct worker {
    char own[PATH_BYTES / 2];
    int errors, first_errno;
    pthread_t thread;
};

typedef void phase_fn(struct worker *);

static const char *top;
static int threads, files;
static char block[BLOCK];
static phase_fn *current;
static pthread_barrier_t start_line, finish_line;

static uint64_t now_ns(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000000u + (uint64_t)t.tv_nsec;
}

static void note(struct worker *w, int failed) {
    if (failed && !w->errors++) w->first_errno = errno;
}

static void own_path(char *out, const struct worker *w, char kind, int k) {
    snprintf(out, PATH_BYTES, "%s/%c%06d", w->own, kind, k);
}

static int make_file(const char *path, size_t bytes) {
    int fd = open(path, O_CREAT | O_EXCL | O_WRONLY, 0644);
    if (fd < 0) return 1;
    int bad = bytes && write(fd, block, bytes) != (ssize_t)bytes;
    return close(fd) || bad;
}

#define EACH(kind, call)              \
    for (int k = 0; k < files; k++) { \
        char p[PATH_BYTES];           \
        own_path(p, w, kind, k);      \
        note(w, call);                \
    }

static void p_mkdir(struct worker *w) { EACH('d', mkdir(p, 0755)); }
static void p_rmdir(struct worker *w) { EACH('d', rmdir(p)); }
static void p_create(struct worker *w) { EACH('f', make_file(p, 0)); }
static void p_unlink(struct worker *w) { EACH('r', unlink(p)); }
static void p_write4k(struct worker *w) { EACH('w', make_file(p, BLOCK)); }

static void p_rename(struct worker *w) {
    char from[PATH_BYTES], to[PATH_BYTES];
    for (int k = 0; k < files; k++) {
        own_path(from, w, 'f', k);
        own_path(to, w, 'r', k);
        note(w, rename(from, to));
    }
}

static const struct { const char *name; phase_fn *run; } phases[] = {
    {"mkdir", p_mkdir}, {"rmdir", p_rmdir}, {"create", p_create},
    {"rename", p_rename}, {"unlink", p_unlink}, {"write4k", p_write4k},
};

static void *loop(void *argument) {
    struct worker *w = argument;
    for (;;) {
        pthread_barrier_wait(&start_line);
        if (!current) return NULL;
        current(w);
        pthread_barrier_wait(&finish_line);
    }
}

static void report(struct worker *all, double durable_s) {
    int errors = 0, first_errno = 0;
    for (int t = 0; t < threads; t++) {
        errors += all[t].errors;
        if (!first_errno) first_errno = all[t].first_errno;
    }
    printf("{\"n\": %d, \"errors\": %d, \"errno\": %d, \"durable_s\": %.6f}\n", threads * files, errors, first_errno, durable_s);
}

static void barrier(void) {
    int dir = open(top, O_RDONLY);
    if (dir < 0 || fsync(dir)) { perror(top); exit(1); }
    close(dir);
}

static void run_phase(const char *name, struct worker *all) {
    current = NULL;
    for (size_t i = 0; i < sizeof phases / sizeof *phases; i++)
        if (!strcmp(phases[i].name, name)) current = phases[i].run;
    if (!current) { fprintf(stderr, "mdload: no phase %s\n", name); exit(2); }
    for (int t = 0; t < threads; t++) all[t].errors = all[t].first_errno = 0;
    uint64_t began = now_ns();
    pthread_barrier_wait(&start_line);
    pthread_barrier_wait(&finish_line);
    barrier();
    report(all, (double)(now_ns() - began) * 1e-9);
}

static void prepare(struct worker *w, int id) {
    snprintf(w->own, sizeof w->own, "%s/t%d", top, id);
    if (mkdir(w->own, 0755) && errno != EEXIST) { perror(w->own); exit(1); }
    if (pthread_create(&w->thread, NULL, loop, w)) { perror("pthread_create"); exit(1); }
}

int main(int argc, char **argv) {
    if (argc != 5 || (threads = atoi(argv[2])) < 1 || (files = atoi(argv[3])) < 1) {
        fprintf(stderr, "usage: mdload DIR THREADS FILES PHASE[,PHASE...]\n");
        return 2;
    }
    top = argv[1];
    for (int i = 0; i < BLOCK; i++) block[i] = (char)(i * 31);
    if (mkdir(top, 0755) && errno != EEXIST) { perror(top); return 1; }
    pthread_barrier_init(&start_line, NULL, (unsigned)threads + 1);
    pthread_barrier_init(&finish_line, NULL, (unsigned)threads + 1);
    struct worker *all = calloc((size_t)threads, sizeof *all);
    if (!all) abort();
    for (int t = 0; t < threads; t++) prepare(&all[t], t);
    for (char *name = strtok(argv[4], ","); name; name = strtok(NULL, ",")) run_phase(name, all);
    current = NULL;
    pthread_barrier_wait(&start_line);
    for (int t = 0; t < threads; t++) pthread_join(all[t].thread, NULL);
    return 0;
}
