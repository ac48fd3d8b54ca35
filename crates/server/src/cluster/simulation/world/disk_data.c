// The unflushed contents and sizes of files. See disk.h for the model.
//
// Invariant: undoing all changes of a file, newest first, gives its contents at its last flush.

#include "disk.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#define SECTOR 512
#define PAGE 4096

// A write or a truncation.
struct data_change {
    struct data_change *older;
    uint64_t number;
    bool is_truncation;
    off_t old_size;
    off_t offset;
    size_t length;
    char old_bytes[]; // Zeros beyond `old_size`.
};

struct dirty_file {
    struct dirty_file *next;
    ino_t inode;
    int fd; // Opened separately, so that it can read, and holds none of the process's locks.
    struct data_change *changes; // Newest first.
};

static off_t min(off_t a, off_t b) { return a < b ? a : b; }

static struct stat status_of(int fd) {
    struct stat status;
    if (fstat(fd, &status) != 0) fail("could not inspect a file");
    return status;
}

// Returns the link to a file's record, or the end of the list.
static struct dirty_file **find(struct disk *disk, ino_t inode) {
    struct dirty_file **link = &disk->files;
    while (*link && (*link)->inode != inode) link = &(*link)->next;
    return link;
}

static struct dirty_file *find_or_add(struct disk *disk, int fd, ino_t inode) {
    struct dirty_file **link = find(disk, inode);
    if (*link) return *link;
    char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    *link = allocate(sizeof **link);
    **link = (struct dirty_file){.inode = inode, .fd = REAL(open64)(path, O_RDWR | O_CLOEXEC)};
    if ((*link)->fd < 0) fail("could not reopen a file");
    return *link;
}

static void free_changes(struct data_change **changes) {
    while (*changes) {
        struct data_change *newest = *changes;
        *changes = newest->older;
        free(newest);
    }
}

static void forget(struct dirty_file **link) {
    struct dirty_file *file = *link;
    *link = file->next;
    free_changes(&file->changes);
    REAL(close)(file->fd);
    free(file);
}

static void add_change(struct disk *disk, struct dirty_file *file, const struct data_change *header) {
    struct data_change *change = allocate(sizeof *change + header->length);
    *change = *header;
    change->older = file->changes;
    change->number = disk->next_change++;
    bool has_old_bytes = change->offset < change->old_size;
    if (has_old_bytes && REAL(pread64)(file->fd, change->old_bytes, change->length, change->offset) < 0) {
        fail("could not read a file");
    }
    file->changes = change;
}

void record_write(struct disk *disk, int fd, off_t offset, size_t length) {
    struct stat status = status_of(fd);
    // No process finds a file without a name after a power failure.
    if (status.st_nlink == 0) return;
    struct data_change write = {.old_size = status.st_size, .offset = offset, .length = length};
    add_change(disk, find_or_add(disk, fd, status.st_ino), &write);
}

void record_truncation(struct disk *disk, int fd, off_t size) {
    struct stat status = status_of(fd);
    if (status.st_nlink == 0 || status.st_size == size) return;
    struct dirty_file *file = find_or_add(disk, fd, status.st_ino);
    // A journal of the LSM engine ends with a large hole, which need not be saved.
    off_t end = size;
    for (off_t data; (data = lseek(file->fd, end, SEEK_DATA)) >= 0;) end = lseek(file->fd, data, SEEK_HOLE);
    struct data_change cut = {.is_truncation = true, .old_size = status.st_size, .offset = size, .length = end - size};
    add_change(disk, file, &cut);
}

uint64_t flush_data(struct disk *disk, ino_t inode, uint64_t end) {
    struct dirty_file **link = find(disk, inode);
    if (!*link) return 0;
    struct data_change **flushed = &(*link)->changes;
    while (*flushed && (*flushed)->number >= end) flushed = &(*flushed)->older;
    struct data_change *truncation = *flushed;
    while (truncation && !truncation->is_truncation) truncation = truncation->older;
    uint64_t needed = truncation ? truncation->number + 1 : 0;
    free_changes(flushed);
    if (!(*link)->changes) forget(link);
    return needed;
}

// Restores the old bytes of a change between two offsets of the file.
static void restore(const struct dirty_file *file, const struct data_change *change, off_t start, off_t end) {
    if (start >= end) return;
    const char *bytes = change->old_bytes + (start - change->offset);
    if (REAL(pwrite64)(file->fd, bytes, end - start, start) != end - start) fail("could not undo a write");
}

static void resize(const struct dirty_file *file, off_t size) {
    if (REAL(ftruncate64)(file->fd, size) != 0) fail("could not undo a change of a size");
}

// Undoes the newest change entirely.
static void undo_newest(struct dirty_file *file) {
    struct data_change *change = file->changes;
    restore(file, change, change->offset, min(change->offset + change->length, change->old_size));
    resize(file, change->old_size);
    file->changes = change->older;
    free(change);
}

// Returns the number of writes since the last truncation.
static uint64_t count_writes(const struct dirty_file *file) {
    uint64_t count = 0;
    for (struct data_change *change = file->changes; change && !change->is_truncation; change = change->older) count++;
    return count;
}

// Undoes the newest write from a sector boundary on, as if the disk had written the file in order.
static void tear_newest(const struct dirty_file *file) {
    const struct data_change *change = file->changes;
    off_t end = change->offset + change->length;
    off_t boundary = (change->offset + random_below(change->length)) / SECTOR * SECTOR;
    off_t start = boundary > change->offset ? boundary : change->offset;
    restore(file, change, start, end);
    if (end > change->old_size) resize(file, start > change->old_size ? start : change->old_size);
}

// Takes each sector or page back by its own number of writes, as if the disk had written them in any order.
static void scatter(const struct dirty_file *file) {
    uint64_t count = count_writes(file);
    off_t unit = random_below(2) ? SECTOR : PAGE;
    off_t size = status_of(file->fd).st_size;
    uint64_t salt = random_below(UINT64_MAX);
    const struct data_change *change = file->changes;
    for (uint64_t age = 0; age < count; age++, change = change->older) {
        off_t end = min(change->offset + change->length, size);
        for (off_t start = change->offset; start < end; start = (start / unit + 1) * unit) {
            // All writes of a unit must agree on the number that it loses. Half of the units lose none.
            uint64_t hash = (salt + start / unit) * UINT64_C(0x9e3779b97f4a7c15);
            hash = (hash ^ hash >> 32) * UINT64_C(0x9e3779b97f4a7c15) >> 32;
            if (age + count <= hash % (2 * count)) restore(file, change, start, min((start / unit + 1) * unit, end));
        }
    }
}

void discard_data(struct disk *disk, ino_t inode) {
    struct dirty_file *file = *find(disk, inode);
    if (file) scatter(file);
}

static bool has_lost_truncation(const struct disk *disk, const struct dirty_file *file) {
    for (const struct data_change *change = file->changes; change; change = change->older) {
        if (change->is_truncation) return change->number >= disk->committed;
    }
    return false;
}

static void lose_file(const struct disk *disk, struct dirty_file *file) {
    while (has_lost_truncation(disk, file)) undo_newest(file);
    uint64_t count = count_writes(file);
    // Keeping all or none is as likely as in between, however many writes there are.
    uint64_t choices[] = {0, 0, count, random_below(count + 1)};
    uint64_t lost = choices[random_below(4)];
    for (uint64_t i = 0; i < lost; i++) undo_newest(file);
    if (lost == count) return;
    switch (random_below(3)) {
    case 0: return tear_newest(file);
    case 1: return scatter(file);
    }
}

void lose_data(struct disk *disk) {
    for (struct dirty_file *file = disk->files; file; file = file->next) lose_file(disk, file);
    keep_data(disk);
}

void keep_data(struct disk *disk) {
    while (disk->files) forget(&disk->files);
}
