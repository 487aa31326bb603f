/* Preloaded into mysqld, for kernels without dm-delay. Each sync takes 400 ms while the data directory, which is
 * mysqld's working directory, has a file named slow-disk. */
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int file) {
    if (access("slow-disk", F_OK) == 0) {
        usleep(400000);
    }
    return syscall(call, file);
}

int fsync(int file) { return sync_slowly(SYS_fsync, file); }

int fdatasync(int file) { return sync_slowly(SYS_fdatasync, file); }
