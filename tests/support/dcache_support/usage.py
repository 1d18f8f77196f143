"""CPU time and memory of running processes."""

import time
from pathlib import Path


def cpu_seconds(*pids: int) -> float:
    """Returns the total user and system time of the processes, including threads that have exited but not children."""
    # These are the clock IDs of clock_getcpuclockid(3), which are far more precise than the ticks in /proc.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def resident_bytes(pid: int) -> int:
    return _status_bytes(pid, "VmRSS")


def peak_resident_bytes(pid: int) -> int:
    """Returns the most resident memory since the process started, or since `reset_peak`."""
    return _status_bytes(pid, "VmHWM")


def reset_peak(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def _status_bytes(pid: int, field: str) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024

    raise ProcessLookupError(f"process {pid} has exited")
