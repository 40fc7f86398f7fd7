"""An emulated hard disk: ext4 on a loop device whose backing file is served, with a disk's delays, through FUSE. Needs root.

The delays are below the file system, so they apply to any program and include the journal's commits.
"""

import contextlib
import errno
import os
import pathlib
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass

SIZE = 8 << 30
# A 7,200 rpm disk. Seconds, and bytes per second.
HALF_TURN, READ_SEEK, WRITE_SEEK, RATE = 0.004, 0.010, 0.005, 150e6
# Writes block once the write cache holds this many seconds of work.
CACHE = 0.4
# An access within this many bytes of the previous one needs no seek.
TRACK = 512 << 10

# From <linux/fuse.h>.
GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, FLUSH, INIT = 3, 14, 15, 16, 18, 20, 25, 26
WITHOUT_REPLY = {2, 36, 42}
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1
HEADER_BYTES = WRITE_HEADER_BYTES = 40
MAX_WRITE = 1 << 20


@dataclass
class Timing:
    """The disk's mechanics. Each method takes the current time and returns when the command completes."""

    read_position: int = 0
    write_position: int = 0
    cache_empty_at: float = 0.0

    def read(self, now: float, offset: int, length: int) -> float:
        seek = READ_SEEK if abs(offset - self.read_position) > TRACK else 0.0
        self.read_position = offset + length
        return now + seek + length / RATE

    def write(self, now: float, offset: int, length: int) -> float:
        seek = WRITE_SEEK if abs(offset - self.write_position) > TRACK else 0.0
        self.write_position = offset + length
        start = self.cache_empty_at if self.cache_empty_at > now else now + HALF_TURN
        self.cache_empty_at = start + seek + length / RATE
        return max(now, self.cache_empty_at - CACHE)

    def sync(self, now: float) -> float:
        return max(now, self.cache_empty_at)


def execute(opcode: int, body: memoryview, backing: int, timing: Timing) -> bytes | None:
    """The reply to one FUSE request, after the disk's delay. None if the request is not supported."""
    now = done = time.monotonic()
    reply = b""
    if opcode == INIT:
        reply = struct.pack("<4I2H2I2H32x", 7, 31, 0, BIG_WRITES | MAX_PAGES, 16, 12, MAX_WRITE, 1, MAX_WRITE >> 12, 0)
    elif opcode == GETATTR:
        reply = struct.pack("<Q8x3Q36x2I20x", 3600, 1, SIZE, SIZE >> 9, 0o100600, 1)
    elif opcode == OPEN:
        reply = struct.pack("<8xI4x", DIRECT_IO)
    elif opcode == READ:
        offset, length = struct.unpack_from("<8xQI", body)
        reply, done = os.pread(backing, length, offset), timing.read(now, offset, length)
    elif opcode == WRITE:
        offset, length = struct.unpack_from("<8xQI", body)
        written = os.pwrite(backing, body[WRITE_HEADER_BYTES:], offset)
        reply, done = struct.pack("<I4x", written), timing.write(now, offset, length)
    elif opcode == FSYNC:
        done = timing.sync(now)
    elif opcode not in (FLUSH, RELEASE):
        return None
    if (delay := done - time.monotonic()) > 0:
        time.sleep(delay)
    return reply


def serve(device: int, backing: int) -> None:
    """Executes one command at a time, like a disk, until the file is unmounted."""
    timing, buffer = Timing(), bytearray(MAX_WRITE + 4096)
    while True:
        try:
            length = os.readv(device, [buffer])
        except OSError as error:
            if error.errno == errno.ENODEV:
                return
            raise
        opcode, unique = struct.unpack_from("<4xIQ", buffer)
        if opcode in WITHOUT_REPLY:
            continue
        reply = execute(opcode, memoryview(buffer)[HEADER_BYTES:length], backing, timing)
        status, reply = (-errno.ENOSYS, b"") if reply is None else (0, reply)
        # The kernel has forgotten a request whose caller was interrupted.
        with contextlib.suppress(FileNotFoundError):
            os.writev(device, [struct.pack("<IiQ", 16 + len(reply), status, unique), reply])


def drop_from_cache(directory: pathlib.Path) -> None:
    """Makes the next read of each file go to the disk."""
    os.sync()
    for path in filter(pathlib.Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def mounted(target: pathlib.Path, work: pathlib.Path) -> Iterator[None]:
    """Mounts a new, empty disk at `target`. Its image is kept in the new directory `work`."""
    image, disk = work / "image", work / "disk"
    work.mkdir(parents=True)
    target.mkdir(parents=True)
    disk.touch()
    with image.open("wb") as file:
        file.truncate(SIZE)
    # Lazy initialisation would write in the background during the measurement.
    subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image], check=True)
    with contextlib.ExitStack() as stack:
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            device = fuse.fileno()
            options = f"fd={device},rootmode=100000,user_id=0,group_id=0"
            subprocess.run(["mount", "-i", "-t", "fuse", "-o", options, "hard-disk", disk], pass_fds=[device], check=True)
            # In a session of its own, because it must outlive Ctrl-C until ext4 is unmounted.
            server = subprocess.Popen(
                [sys.executable, __file__, str(device), image], pass_fds=[device], start_new_session=True
            )
        stack.callback(server.wait, 30)
        # Lazily, because the loop device releases the file some time after ext4 is unmounted.
        stack.callback(subprocess.check_call, ["umount", "--lazy", str(disk)])
        subprocess.run(["mount", "-t", "ext4", "-o", "loop", disk, target], check=True)
        stack.callback(subprocess.check_call, ["umount", str(target)])
        yield


if __name__ == "__main__":
    serve(int(sys.argv[1]), os.open(sys.argv[2], os.O_RDWR))
