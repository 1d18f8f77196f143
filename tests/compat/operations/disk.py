"""A small file system that can be filled. Needs the mount namespace that test_operations.py creates."""

import contextlib
import errno
import os
import subprocess

SIZE = "64m"


class Disk:
    def __init__(self, path):
        self.path = path
        self.filler = path / "filler"
        self.is_full = False

        path.mkdir()
        if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SIZE}", "tmpfs", path], check=False).returncode != 0:
            raise SystemExit("error: cannot mount a tmpfs, so a full disk cannot be tested. Allow mounts in user namespaces.")

    def unmount(self):
        subprocess.run(["umount", self.path], check=True)

    def fill(self):
        """Takes every free block. A file can still grow to the end of its last block, and a deletion frees blocks."""
        self.is_full = True

        with open(self.filler, "ab") as file:
            while free_bytes := self.free_bytes():
                with suppress_no_space():
                    os.posix_fallocate(file.fileno(), self.filler.stat().st_size, free_bytes)

    def free(self):
        self.filler.unlink(missing_ok=True)
        self.is_full = False

    def free_bytes(self):
        stats = os.statvfs(self.path)
        return stats.f_bavail * stats.f_frsize


@contextlib.contextmanager
def suppress_no_space():
    """Ignores the error that occurs if the server takes a block first."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
