"""Starts dcache as Redis is started in production: by the image's entry point, and under Debian's system call filter.

    launchers.py PATH_TO_DCACHE

Needs root, a network namespace of its own, systemd-analyze and libseccomp.
"""

import contextlib
import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ENTRY_POINT = Path(__file__).resolve().parents[3] / "cli/package/redis-entrypoint"
SECCOMP_KILL_PROCESS = 0x80000000
SECCOMP_ALLOW = 0x7FFF0000


def cli(*args):
    return subprocess.run(["redis-cli", *args], capture_output=True, text=True, timeout=60, check=False).stdout.strip()


@contextlib.contextmanager
def server(command, **options):
    """Runs a server for the duration of the block, and checks that it stops cleanly."""
    with subprocess.Popen([*command, "--loglevel", "warning"], **options) as process:
        try:
            deadline = time.monotonic() + 60
            while not cli("PING").startswith(("PONG", "NOAUTH")):
                assert process.poll() is None, f"the server exited with {process.returncode}"
                assert time.monotonic() < deadline, "the server did not start"
                time.sleep(0.05)
            yield process

            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()


def check_entry_point(root):
    for variables, user in (({}, 999), ({"SKIP_DROP_PRIVS": "1"}, 0)):
        volume = Path(tempfile.mkdtemp(dir=root))
        (volume / "link").symlink_to(root / "redis-server")
        environment = {"PATH": f"{root}:{os.environ['PATH']}", "VALKEY_EXTRA_FLAGS": "--requirepass *", **variables}

        with server([ENTRY_POINT], cwd=volume, env=environment) as process:
            assert cli("SET", "a", "1").startswith("NOAUTH")
            assert cli("-a", "*", "SET", "a", "1") == "OK"
            assert f"Uid:\t{user}\t" in Path(f"/proc/{process.pid}/status").read_text()

        assert volume.stat().st_uid == user
        assert (root / "redis-server").stat().st_uid == 0, "a link was followed"


def system_calls(group):
    listing = subprocess.check_output(["systemd-analyze", "syscall-filter", group], text=True)
    calls = set()
    for name in map(str.strip, listing.splitlines()[1:]):
        if name.startswith("@"):
            calls |= system_calls(name)
        elif name.isidentifier():
            calls.add(name)
    return calls


def check_system_call_filter(root):
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(SECCOMP_KILL_PROCESS))
    for name in system_calls("@system-service") - system_calls("@privileged") - system_calls("@resources"):
        # This fails for a call that the architecture lacks.
        seccomp.seccomp_rule_add(rules, SECCOMP_ALLOW, seccomp.seccomp_syscall_resolve_name(name.encode()), 0)

    def confine():
        assert seccomp.seccomp_load(rules) == 0

    (root / "users.acl").touch()
    command = [root / "redis-server", "--aclfile", "users.acl", "--unixsocket", "socket", "--pidfile", "pid"]
    for starts in ("1", "2"):
        with server(command, cwd=root, preexec_fn=confine):
            assert cli("EVAL", "return redis.call('INCR', KEYS[1])", "1", "starts") == starts
            assert cli("ACL", "SAVE") == "OK"


def main():
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        # User 999 must be able to run the binary.
        root.chmod(0o755)
        shutil.copy(sys.argv[1], root / "redis-server")

        check_entry_point(root)
        check_system_call_filter(root)
    print("the entry point and the system call filter passed")


if __name__ == "__main__":
    main()
