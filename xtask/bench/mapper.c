/* Maps files as an engine does, for `cargo xtask bench --readers`, and prints the seconds that it waited for them.
 *
 *   mapper START_MS WORK_MS FILE...
 *
 * It sleeps for START_MS, and for WORK_MS between two files. It exits at the end of its standard input. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void fail(const char *what)
{
    perror(what);
    exit(1);
}

/* Returns the seconds until the file was mapped, and then touches each of its pages. */
static double map_file(const char *path)
{
    double began = now();
    struct stat about;
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0 || fstat(file, &about) != 0)
        fail(path);
    volatile char *bytes = mmap(NULL, (size_t)about.st_size, PROT_READ, MAP_SHARED, file, 0);
    if (bytes == MAP_FAILED)
        fail(path);
    double waited = now() - began;

    for (off_t at = 0; at < about.st_size; at += 4096)
        (void)bytes[at];
    munmap((void *)bytes, (size_t)about.st_size);
    close(file);
    return waited;
}

int main(int arguments, char **argument)
{
    if (arguments < 3) {
        fprintf(stderr, "usage: mapper START_MS WORK_MS FILE...\n");
        return 1;
    }

    double waited = 0;
    for (int n = 3; n < arguments; n++) {
        usleep(1000 * (useconds_t)atoi(argument[n == 3 ? 1 : 2]));
        waited += map_file(argument[n]);
    }
    printf("%.6f\n", waited);
    fflush(stdout);

    while (getchar() != EOF) {
    }
    return 0;
}
