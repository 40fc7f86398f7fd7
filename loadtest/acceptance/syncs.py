"""A disk whose syncs fail or hang, for one process: a library that it loads before the system's."""

import pathlib
import subprocess

SOURCE = r"""
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static int is_there(const char *variable) {
    const char *file = getenv(variable);
    return file && access(file, F_OK) == 0;
}
static int sync_as(long call, int fd) {
    while (is_there("SYNCS_HANG")) usleep(10000);
    if (is_there("SYNCS_FAIL")) { errno = EIO; return -1; }
    return syscall(call, fd);
}
int fsync(int fd) { return sync_as(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_as(SYS_fdatasync, fd); }
"""


class Syncs:
    """Those of a process with `env` are the system's own, except while the file `fail` or `hang` exists."""

    def __init__(self, directory: pathlib.Path) -> None:
        library = directory / "syncs.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-x", "c", "-"], input=SOURCE, text=True, check=True)
        self.fail, self.hang = directory / "syncs.fail", directory / "syncs.hang"
        self.env = {"LD_PRELOAD": str(library), "SYNCS_FAIL": str(self.fail), "SYNCS_HANG": str(self.hang)}
