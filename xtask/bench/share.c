/* A read-only FUSE file system with the latency and the limits of a share.
 *
 *     share FOLDER MOUNT_POINT STREAM_BYTES_PER_SECOND TOTAL_BYTES_PER_SECOND
 *
 * Each call takes a millisecond, and a stream is an open file. The size of the unlisted file `.sent` counts the bytes that were read. */
#define FUSE_USE_VERSION 312
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define LATENCY_US 1000
#define MAX_FILES 4096

static double stream_rate, total_rate;
/* When the link and each stream have sent what was asked of them. */
static double link_free, stream_free[MAX_FILES];
static off_t sent;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int folder;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double later(double one, double other) { return one > other ? one : other; }

static const char *relative(const char *path) { return path[1] ? path + 1 : "."; }

static int share_getattr(const char *path, struct stat *about, struct fuse_file_info *file) {
    (void)file;
    if (strcmp(path, "/.sent") == 0) {
        *about = (struct stat){.st_mode = S_IFREG | 0444, .st_nlink = 1, .st_size = sent};
        return 0;
    }
    usleep(LATENCY_US);
    return fstatat(folder, relative(path), about, 0) ? -errno : 0;
}

static int share_readdir(const char *path, void *list, fuse_fill_dir_t add, off_t at, struct fuse_file_info *file,
                         enum fuse_readdir_flags flags) {
    (void)at, (void)file, (void)flags;
    usleep(LATENCY_US);
    DIR *entries = fdopendir(openat(folder, relative(path), O_RDONLY));
    if (!entries) return -errno;
    for (struct dirent *entry; (entry = readdir(entries));) add(list, entry->d_name, NULL, 0, 0);
    return closedir(entries);
}

static int share_open(const char *path, struct fuse_file_info *file) {
    usleep(LATENCY_US);
    int fd = openat(folder, relative(path), O_RDONLY);
    if (fd < 0 || fd >= MAX_FILES) return -EMFILE;
    stream_free[fd] = 0;
    file->fh = fd;
    return 0;
}

static int share_read(const char *path, char *bytes, size_t size, off_t at, struct fuse_file_info *file) {
    (void)path;
    double start = now();
    ssize_t count = pread(file->fh, bytes, size, at);
    if (count < 0) return -errno;
    pthread_mutex_lock(&lock);
    sent += count;
    link_free = later(link_free, start) + count / total_rate;
    stream_free[file->fh] = later(stream_free[file->fh], start) + count / stream_rate;
    double end = later(link_free, stream_free[file->fh]);
    pthread_mutex_unlock(&lock);
    usleep(later(end - now(), 0) * 1e6 + LATENCY_US);
    return count;
}

static int share_release(const char *path, struct fuse_file_info *file) {
    (void)path;
    return close(file->fh);
}

/* The default of 12 requests in flight would be a limit of its own. */
static void *share_init(struct fuse_conn_info *connection, struct fuse_config *config) {
    (void)config;
    connection->max_background = connection->congestion_threshold = 512;
    return NULL;
}

int main(int count, char **words) {
    if (count != 5 || (folder = open(words[1], O_RDONLY)) < 0) return 2;
    stream_rate = atof(words[3]), total_rate = atof(words[4]);
    struct fuse_operations operations = {.getattr = share_getattr, .readdir = share_readdir, .open = share_open,
                                         .read = share_read, .release = share_release, .init = share_init};
    char *options[] = {words[0], words[2], "-f", "-o", "ro,allow_other,max_threads=512,max_idle_threads=512"};
    return fuse_main(5, options, &operations, NULL);
}
