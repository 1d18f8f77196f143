"""Executes a command under the system call filter of Debian's redis-server.service: confine.py PROGRAM [ARGUMENT...]

A forbidden call kills the process. Needs systemd-analyze and libseccomp.
"""

import ctypes
import os
import subprocess
import sys

SECCOMP_KILL_PROCESS = 0x80000000
SECCOMP_ALLOW = 0x7FFF0000


def system_calls(group):
    listing = subprocess.check_output(["systemd-analyze", "syscall-filter", group], text=True)
    calls = set()
    for name in map(str.strip, listing.splitlines()[1:]):
        if name.startswith("@"):
            calls |= system_calls(name)
        elif name.isidentifier():
            calls.add(name)
    return calls


seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(SECCOMP_KILL_PROCESS))
for name in system_calls("@system-service") - system_calls("@privileged") - system_calls("@resources"):
    # This fails for a call that the architecture lacks.
    seccomp.seccomp_rule_add(rules, SECCOMP_ALLOW, seccomp.seccomp_syscall_resolve_name(name.encode()), 0)

assert seccomp.seccomp_load(rules) == 0
os.execv(sys.argv[1], sys.argv[1:])
