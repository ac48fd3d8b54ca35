// Delays each flush of the process that preloads it. The length of the file $SLOW_FLUSH_FILE is the delay in
// milliseconds. It is read repeatedly, so that shortening the file releases the flushes that are waiting.
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int flush(long call, int fd) {
    const char *path = getenv("SLOW_FLUSH_FILE");
    struct stat file;
    for (long waited = 0; path && stat(path, &file) == 0 && waited < file.st_size; waited += 20) {
        usleep(20000);
    }
    return syscall(call, fd);
}

int fsync(int fd) { return flush(SYS_fsync, fd); }

int fdatasync(int fd) { return flush(SYS_fdatasync, fd); }
