// Replaces the C library's functions for files. They record what is not durable yet (see disk.h), and inject faults.
//
// Invariant: every change that a machine makes in its directory is recorded, or ends the simulation as unsupported.
// Other files have no faults.

#include "disk.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <unistd.h>

// A name of the working directory that is the same in every run.
#define WORKING_DIRECTORY "/proc/self/cwd"

#define MAX_DESCRIPTORS 65536
#define BLOCK 4096
#define MIB (INT64_C(1) << 20)
#define CAPACITY (65536 * MIB)

// The time after which a waiting flush notices that its disk has become faster.
#define FLUSH_POLL_INTERVAL (SECOND / 10)

struct device {
    struct disk disk;
    int64_t flush_latency;
    int errors_per_mille;
    bool fails_reads;
    int64_t used_bytes; // It does not follow the files, so that it is the same on every file system.
    bool has_failed_writes;
};

struct descriptor {
    int machine;           // The machine that has opened it.
    struct device *device; // NULL unless the file is in that machine's directory.
    bool appends;
};

static struct device devices[MACHINES];
static struct descriptor descriptors[MAX_DESCRIPTORS];
static bool has_failed_reads;

void *allocate(size_t bytes) {
    void *memory = calloc(1, bytes);
    if (!memory) fail("out of memory");
    return memory;
}

static int fail_with(int error) {
    errno = error;
    return -1;
}

// All machines share the descriptors of this process.
__attribute__((constructor)) static void raise_descriptor_limit(void) {
    struct rlimit limit;
    if (getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
    limit.rlim_cur = limit.rlim_max < MAX_DESCRIPTORS ? limit.rlim_max : MAX_DESCRIPTORS;
    setrlimit(RLIMIT_NOFILE, &limit);
}

// Faults

void disk_set_faults(int machine, int64_t flush_latency, int errors_per_mille, bool fails_reads, bool is_full) {
    // Atoll gives up another kind of work at each of these amounts. Only the last one causes ENOSPC.
    static const int64_t free_bytes[] = {270 * MIB, 200 * MIB, 100 * MIB, 20 * MIB, 0};
    struct device *device = &devices[machine];
    device->flush_latency = flush_latency;
    device->errors_per_mille = errors_per_mille;
    device->fails_reads = fails_reads;
    device->used_bytes = is_full ? CAPACITY - free_bytes[random_below(sizeof free_bytes / sizeof *free_bytes)] : 0;
}

bool disk_has_failed_reads(void) { return has_failed_reads; }

bool disk_has_failed_writes(int machine) { return devices[machine].has_failed_writes; }

static bool draws_error(const struct device *device) {
    return device->errors_per_mille > 0 && random_below(1000) < (uint64_t)device->errors_per_mille;
}

static bool fails_read(const struct device *device) {
    bool fails = device && device->fails_reads && draws_error(device);
    has_failed_reads |= fails;
    return fails;
}

static bool fails_write(struct device *device) {
    bool fails = !device->fails_reads && draws_error(device);
    device->has_failed_writes |= fails;
    return fails;
}

static bool is_exhausted(const struct device *device) { return device && device->used_bytes == CAPACITY; }

static int fail_for_space(struct device *device) {
    device->has_failed_writes = true;
    return fail_with(ENOSPC);
}

void disk_end_process(int machine) {
    // The numbers stay taken, because objects of the process that the test still holds will close them.
    int unusable = REAL(open64)("/", O_PATH | O_CLOEXEC);
    for (int fd = 0; fd < MAX_DESCRIPTORS; fd++) {
        if (descriptors[fd].machine != machine) continue;
        if (dup3(unusable, fd, O_CLOEXEC) < 0) fail("could not close a file");
        descriptors[fd] = (struct descriptor){0};
    }
    REAL(close)(unusable);
}

void disk_lose_power(int machine) {
    struct disk *disk = &devices[machine].disk;
    uint64_t uncommitted = disk->next_change - disk->committed;
    uint64_t choices[] = {0, uncommitted, random_below(uncommitted + 1)};
    commit_journal(disk, disk->committed + choices[random_below(3)]);
    lose_data(disk);
    lose_names(disk);
    disk->committed = disk->next_change;
}

// Paths

// The real name differs between runs, and would reach the catalog and the messages as a part of absolute paths.
char *getcwd(char *buffer, size_t size) {
    if (!buffer || size < sizeof WORKING_DIRECTORY) fail("unsupported call of getcwd");
    return strcpy(buffer, WORKING_DIRECTORY);
}

static bool starts_with(const char *text, const char *prefix) { return strncmp(text, prefix, strlen(prefix)) == 0; }

// Makes `path` absolute, and returns the machine whose directory contains it, or 0.
static int resolve(int directory, const char *path, char absolute[PATH_MAX]) {
    char base[PATH_MAX] = "";
    if (path[0] != '/' && directory == AT_FDCWD) {
        strcpy(base, WORKING_DIRECTORY);
    } else if (path[0] != '/') {
        char link[32];
        char target[PATH_MAX] = "";
        char root[PATH_MAX];
        snprintf(link, sizeof link, "/proc/self/fd/%d", directory);
        if (readlink(link, target, sizeof target - 1) < 0 || !REAL(getcwd)(root, sizeof root)) return 0;
        if (!starts_with(target, root)) return 0;
        snprintf(base, sizeof base, "%s%s", WORKING_DIRECTORY, target + strlen(root));
    }
    if (snprintf(absolute, PATH_MAX, "%s%s%s", base, *base ? "/" : "", path) >= PATH_MAX) return 0;
    const char *prefix = WORKING_DIRECTORY "/node";
    if (!starts_with(absolute, prefix)) return 0;
    char *rest;
    long machine = strtol(absolute + strlen(prefix), &rest, 10);
    return machine > 0 && machine < MACHINES && (*rest == '/' || *rest == '\0') ? machine : 0;
}

// Returns the calling machine's device if it contains `path`. If anything else changes that directory, the disk counts
// as cleanly unmounted, because its recorded changes could no longer be undone.
static struct device *device_at(int directory, const char *path, bool will_change, char absolute[PATH_MAX]) {
    int machine = resolve(directory, path, absolute);
    if (machine == 0) return NULL;
    struct device *device = &devices[machine];
    if (machine == current_machine()) return device;
    if (will_change) {
        keep_data(&device->disk);
        commit_journal(&device->disk, device->disk.next_change);
    }
    return NULL;
}

int mkdir(const char *path, mode_t mode) {
    char absolute[PATH_MAX];
    struct device *device = device_at(AT_FDCWD, path, true, absolute);
    if (is_exhausted(device) && access(path, F_OK) != 0) return fail_for_space(device);
    int result = REAL(mkdir)(path, mode);
    if (device && result == 0) record_creation(&device->disk, absolute);
    return result;
}

int unlinkat(int directory, const char *path, int flags) {
    char absolute[PATH_MAX];
    struct device *device = device_at(directory, path, true, absolute);
    return device ? remove_name(&device->disk, absolute, flags & AT_REMOVEDIR) : REAL(unlinkat)(directory, path, flags);
}

int unlink(const char *path) { return unlinkat(AT_FDCWD, path, 0); }

int rmdir(const char *path) { return unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }

int rename(const char *from, const char *to) {
    char absolute_from[PATH_MAX];
    char absolute_to[PATH_MAX];
    struct device *device = device_at(AT_FDCWD, from, true, absolute_from);
    if (device != device_at(AT_FDCWD, to, true, absolute_to)) return fail_with(EXDEV);
    return device ? change_name(&device->disk, absolute_from, absolute_to) : REAL(rename)(from, to);
}

int statvfs(const char *path, struct statvfs *status) {
    char absolute[PATH_MAX];
    struct device *device = device_at(AT_FDCWD, path, false, absolute);
    fsblkcnt_t available = (CAPACITY - (device ? device->used_bytes : 0)) / BLOCK;
    *status = (struct statvfs){.f_bsize = BLOCK, .f_frsize = BLOCK, .f_blocks = CAPACITY / BLOCK};
    status->f_bfree = status->f_bavail = available;
    return access(path, F_OK);
}

// Descriptors

static struct device *device_of(int fd) { return fd >= 0 && fd < MAX_DESCRIPTORS ? descriptors[fd].device : NULL; }

static int set_descriptor(int fd, struct descriptor descriptor) {
    if (fd >= 0 && fd < MAX_DESCRIPTORS) descriptors[fd] = descriptor;
    return fd;
}

static int open_file(int directory, const char *path, int flags, va_list arguments) {
    // The process must not observe the real machine.
    bool is_system_file = starts_with(path, "/proc/") || starts_with(path, "/sys/");
    if (is_system_file && !starts_with(path, WORKING_DIRECTORY)) return fail_with(ENOENT);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(arguments, mode_t) : 0;
    char absolute[PATH_MAX];
    struct device *device = device_at(directory, path, (flags & O_ACCMODE) != O_RDONLY, absolute);
    if (device && flags & O_DSYNC) fail("synchronous writes are not simulated");
    bool creates = device && flags & O_CREAT && access(absolute, F_OK) != 0;
    if (creates && is_exhausted(device)) return fail_for_space(device);
    int fd = REAL(openat64)(directory, path, device ? flags & ~O_TRUNC : flags, mode);
    if (fd < 0) return fd;
    set_descriptor(fd, (struct descriptor){current_machine(), device, flags & O_APPEND});
    if (creates) record_creation(&device->disk, absolute);
    if (device && flags & O_TRUNC && ftruncate64(fd, 0) != 0) fail("could not truncate a file");
    return fd;
}

int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int fd = open_file(AT_FDCWD, path, flags, arguments);
    va_end(arguments);
    return fd;
}

int openat64(int directory, const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int fd = open_file(directory, path, flags, arguments);
    va_end(arguments);
    return fd;
}

// `File::try_clone` duplicates a descriptor with this function.
int fcntl(int fd, int command, ...) {
    va_list arguments;
    va_start(arguments, command);
    int result = REAL(fcntl)(fd, command, va_arg(arguments, long));
    va_end(arguments);
    bool is_duplicate = (command == F_DUPFD || command == F_DUPFD_CLOEXEC) && device_of(fd);
    return is_duplicate ? set_descriptor(result, descriptors[fd]) : result;
}

int close(int fd) { return REAL(close)(set_descriptor(fd, (struct descriptor){0})); }

int closedir(DIR *directory) {
    set_descriptor(dirfd(directory), (struct descriptor){0});
    return REAL(closedir)(directory);
}

// Data

ssize_t read(int fd, void *bytes, size_t length) {
    return fails_read(device_of(fd)) ? fail_with(EIO) : REAL(read)(fd, bytes, length);
}

ssize_t pread64(int fd, void *bytes, size_t length, off64_t offset) {
    return fails_read(device_of(fd)) ? fail_with(EIO) : REAL(pread64)(fd, bytes, length, offset);
}

// Returns the number of bytes from `offset` on that have blocks on the disk.
static size_t allocated_bytes(int fd, off_t offset) {
    off_t position = lseek(fd, 0, SEEK_CUR);
    off_t hole = lseek(fd, offset / BLOCK * BLOCK, SEEK_HOLE);
    lseek(fd, position, SEEK_SET);
    off_t end = (hole + BLOCK - 1) / BLOCK * BLOCK;
    return end > offset ? end - offset : 0;
}

// Records a write that is about to happen. Returns the number of bytes that it may write, or fails.
static ssize_t begin_write(struct device *device, int fd, off_t offset, size_t length) {
    if (length == 0) return 0;
    if (fails_write(device)) return fail_with(EIO);
    size_t room = is_exhausted(device) ? allocated_bytes(fd, offset) : length;
    if (room == 0) return fail_for_space(device);
    if (length > room) length = room;
    record_write(&device->disk, fd, offset, length);
    return length;
}

ssize_t write(int fd, const void *bytes, size_t length) {
    struct device *device = device_of(fd);
    if (!device) return REAL(write)(fd, bytes, length);
    ssize_t allowed = begin_write(device, fd, lseek(fd, 0, descriptors[fd].appends ? SEEK_END : SEEK_CUR), length);
    return allowed < 0 ? allowed : REAL(write)(fd, bytes, allowed);
}

ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t offset) {
    struct device *device = device_of(fd);
    ssize_t allowed = device ? begin_write(device, fd, offset, length) : (ssize_t)length;
    return allowed < 0 ? allowed : REAL(pwrite64)(fd, bytes, allowed, offset);
}

// A write may be short, so the first buffer is enough.
ssize_t writev(int fd, const struct iovec *buffers, int count) {
    if (!device_of(fd)) return REAL(writev)(fd, buffers, count);
    for (int i = 0; i < count; i++) {
        if (buffers[i].iov_len > 0) return write(fd, buffers[i].iov_base, buffers[i].iov_len);
    }
    return 0;
}

int ftruncate64(int fd, off64_t size) {
    struct device *device = device_of(fd);
    if (device) record_truncation(&device->disk, fd, size);
    return REAL(ftruncate64)(fd, size);
}

// `fs::copy` and `io::copy` begin with this function.
ssize_t copy_file_range(int from, off64_t *from_offset, int to, off64_t *to_offset, size_t length, unsigned flags) {
    if (device_of(to)) fail("copies within the kernel are not simulated");
    return REAL(copy_file_range)(from, from_offset, to, to_offset, length, flags);
}

static void wait_for_flush(const struct device *device) {
    if (device->flush_latency == 0) return;
    int64_t started_at = true_time();
    int64_t percent = 75 + random_below(51);
    for (int64_t left; (left = started_at + device->flush_latency / 100 * percent - true_time()) > 0;) {
        sleep_for(left < FLUSH_POLL_INTERVAL ? left : FLUSH_POLL_INTERVAL);
    }
}

// The real file is never flushed, because it does not outlive the simulation.
int fsync(int fd) {
    struct device *device = device_of(fd);
    struct stat status;
    if (fstat(fd, &status) != 0) return -1;
    if (!device) return 0;
    struct disk *disk = &device->disk;
    // What other threads change during the flush is not part of it.
    uint64_t end = disk->next_change;
    wait_for_flush(device);
    if (fails_write(device)) {
        if (random_below(2)) discard_data(disk, status.st_ino);
        return fail_with(EIO);
    }
    commit_journal(disk, flush_data(disk, status.st_ino, end));
    commit_journal(disk, names_needed_by(disk, status.st_ino, end));
    return 0;
}

int fdatasync(int fd) { return fsync(fd); }
