// The disks of the machines. The disk of machine N holds the directory `nodeN` in the working directory. The real files
// there stand for the page cache. Each change that is not durable yet is recorded with the means to undo it.
//
// A power failure does only what ext4 and XFS permit:
//
// - Changes of names and truncations are journaled in order. It keeps a prefix of them. Flushing a file or directory
//   commits the journal up to the last change that concerns it, and no further.
// - Each sector of a file keeps any one of the contents that it has had since the file's last flush, and a new sector
//   may read as zeros. The file keeps any of its sizes since then, or ends at a sector boundary between them.
// - Nothing becomes durable merely by waiting.
//
// The crate tempfile renames with a direct system call. Such a rename is durable at once. The LSM engine flushes the
// file first, so a power failure during that flush has the same effect as one that loses the rename.

#pragma once
#include "machine.h"

#include <sys/types.h>

#pragma GCC visibility push(hidden)

struct disk {
    uint64_t next_change; // All changes of a disk are numbered in one sequence.
    uint64_t committed;   // The journal is durable below this number.
    struct name_change *names; // Newest first.
    struct dirty_file *files;
};

// Returns zeroed memory.
void *allocate(size_t bytes);

// Data (disk_data.c)

// Records that a range of an open file is about to be written.
void record_write(struct disk *disk, int fd, off_t offset, size_t length);

// Records that an open file is about to get another size.
void record_truncation(struct disk *disk, int fd, off_t size);

// Makes the changes of a file durable whose numbers are below `end`. Returns the number up to which that needs the
// journal.
uint64_t flush_data(struct disk *disk, ino_t inode, uint64_t end);

// Loses some of the unflushed sectors of a file, as when the kernel evicts the pages that it could not write.
void discard_data(struct disk *disk, ino_t inode);

// Loses some unflushed data of all files, and the truncations that the journal has not committed.
void lose_data(struct disk *disk);

// Makes all data durable.
void keep_data(struct disk *disk);

// Names (disk_names.c). Paths are absolute.

// Records that a file or directory has been created.
void record_creation(struct disk *disk, const char *path);

// These perform and record a change, and have the results of `remove` and `rename`.
int remove_name(struct disk *disk, const char *path, bool is_directory);
int change_name(struct disk *disk, const char *from, const char *to);

// Returns the number after the last change below `end` that concerns a file or directory, or 0.
uint64_t names_needed_by(const struct disk *disk, ino_t inode, uint64_t end);

// Makes the journal durable below `end`.
void commit_journal(struct disk *disk, uint64_t end);

// Undoes the changes that the journal has not committed.
void lose_names(struct disk *disk);

#pragma GCC visibility pop
