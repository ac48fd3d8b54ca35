// The journal of a file system, with the changes of names that it has not committed. See disk.h for the model.
//
// Invariant: changes are undone newest first, so each finds the paths as it has left them. A file that has lost its
// name has another in the directory `removed` until that is committed.

#include "disk.h"

#include <errno.h>
#include <inttypes.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define REMOVED "removed"

enum name_change_kind { CREATION, FILE_REMOVAL, DIRECTORY_REMOVAL, RENAME };

struct name_change {
    struct name_change *older;
    uint64_t number;
    enum name_change_kind kind;
    ino_t inodes[3]; // The file, and the directories of `path` and of `old_path`.
    char *path;
    char *old_path;   // Only for a rename.
    char *saved_path; // The other name of the file that `path` has named before, if there was one.
};

static char *copy(const char *text) { return strcpy(allocate(strlen(text) + 1), text); }

static ino_t inode_of(const char *path) {
    struct stat status;
    return lstat(path, &status) == 0 ? status.st_ino : 0;
}

static ino_t parent_of(const char *path) {
    char parent[PATH_MAX];
    return inode_of(dirname(strcpy(parent, path)));
}

// Gives a file a second name, and returns it. Returns NULL if `path` is not a file.
static char *save(const char *path) {
    static uint64_t count;
    if (count == 0) REAL(mkdir)(REMOVED, 0700);
    char saved_path[32];
    snprintf(saved_path, sizeof saved_path, REMOVED "/%" PRIu64, count++);
    return link(path, saved_path) == 0 ? copy(saved_path) : NULL;
}

static struct name_change *describe(enum name_change_kind kind, const char *path, ino_t inode) {
    struct name_change *change = allocate(sizeof *change);
    *change = (struct name_change){.kind = kind, .inodes = {inode, parent_of(path)}, .path = copy(path)};
    return change;
}

static void free_change(struct name_change *change) {
    if (change->saved_path) REAL(unlink)(change->saved_path);
    free(change->path);
    free(change->old_path);
    free(change->saved_path);
    free(change);
}

// Adds a change to the journal if its system call has succeeded. Returns the result of that call.
static int record(struct disk *disk, struct name_change *change, int result) {
    if (result != 0) {
        int error = errno;
        free_change(change);
        errno = error;
        return result;
    }
    change->number = disk->next_change++;
    change->older = disk->names;
    disk->names = change;
    return 0;
}

void record_creation(struct disk *disk, const char *path) { record(disk, describe(CREATION, path, inode_of(path)), 0); }

int remove_name(struct disk *disk, const char *path, bool is_directory) {
    struct name_change *change = describe(is_directory ? DIRECTORY_REMOVAL : FILE_REMOVAL, path, inode_of(path));
    change->saved_path = save(path);
    return record(disk, change, is_directory ? REAL(rmdir)(path) : REAL(unlink)(path));
}

int change_name(struct disk *disk, const char *from, const char *to) {
    struct name_change *change = describe(RENAME, to, inode_of(from));
    change->inodes[2] = parent_of(from);
    change->old_path = copy(from);
    change->saved_path = save(to);
    return record(disk, change, REAL(rename)(from, to));
}

uint64_t names_needed_by(const struct disk *disk, ino_t inode, uint64_t end) {
    for (const struct name_change *change = disk->names; change; change = change->older) {
        const ino_t *inodes = change->inodes;
        bool is_concerned = inodes[0] == inode || inodes[1] == inode || inodes[2] == inode;
        if (is_concerned && change->number < end) return change->number + 1;
    }
    return 0;
}

void commit_journal(struct disk *disk, uint64_t end) {
    if (end > disk->committed) disk->committed = end;
    struct name_change **link = &disk->names;
    while (*link && (*link)->number >= end) link = &(*link)->older;
    while (*link) {
        struct name_change *change = *link;
        *link = change->older;
        free_change(change);
    }
}

static bool undo(const struct name_change *change) {
    switch (change->kind) {
    case CREATION: return remove(change->path) == 0;
    case DIRECTORY_REMOVAL: return REAL(mkdir)(change->path, 0700) == 0;
    case RENAME:
        if (REAL(rename)(change->path, change->old_path) != 0) return false;
        break;
    case FILE_REMOVAL: break;
    }
    return !change->saved_path || link(change->saved_path, change->path) == 0;
}

void lose_names(struct disk *disk) {
    while (disk->names) {
        struct name_change *change = disk->names;
        if (!undo(change)) {
            perror(change->path);
            fail("could not undo the change of a name");
        }
        disk->names = change->older;
        free_change(change);
    }
}
