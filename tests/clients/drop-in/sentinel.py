"""Runs Sentinel clients through a rolling restart and the crash of their gateway: sentinel.py DCACHE. Run by `run-drop-in`."""

import contextlib
import json
import subprocess
import sys
import threading
import time
from itertools import pairwise
from pathlib import Path

from wire import Wire

HERE = Path(__file__).parent
WRITERS = {"redis-py": (sys.executable, "py"), "ioredis": ("node", "cjs"), "redis-rb": ("ruby", "rb"), "phpredis": ("php", "php")}
SENTINELS = ["26379", "26380", "26381"]
RECOVERY_SECONDS = 3


def wait_until(what, condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.05)


def dcache(*args):
    return subprocess.run([sys.argv[1], *args], capture_output=True, text=True, check=False)


def spawn(stack, command, **options):
    process = stack.enter_context(subprocess.Popen(command, text=True, **options))
    stack.callback(process.kill)
    return process


def start_cluster(stack):
    nodes = []
    for index, sentinel in enumerate(SENTINELS):
        ports = {"gateway": 6379 + index, "listen": 7400 + 10 * index, "control": 7401 + 10 * index, "peers": 7402 + 10 * index}
        flags = [f"--{name}={value}" for name, value in (ports | {"sentinel": sentinel, "name": f"n{index}", "memory": "64MiB"}).items()]
        log = Path(f"n{index}.log")
        nodes.append(spawn(stack, [sys.argv[1], "node", "start", *flags], stderr=stack.enter_context(log.open("w"))))
        wait_until("a node is ready", lambda log=log: "node ready" in log.read_text())
    Path("cluster.yaml").write_text("name: trio\nnodes:\n" + "".join(f"  - peers: 127.0.0.1:74{index}2\n" for index in range(3)))
    dcache("cluster", "init", "-f", "cluster.yaml", "--yes").check_returncode()
    return nodes


def record(process, lines):
    for line in process.stdout:
        lines.append((time.monotonic(), line.strip()))


def main(stack):
    nodes = start_cluster(stack)
    assert (values := subprocess.check_output(["php", HERE / "symfony.php", "6380"], text=True)) == "11122", values
    print("ok Symfony's RedisTagAwareAdapter")
    results = {name: [] for name in WRITERS}
    writers = {}
    for name, (program, suffix) in WRITERS.items():
        writers[name] = spawn(stack, [program, HERE / f"writer.{suffix}", name, *SENTINELS], stdout=subprocess.PIPE)
        threading.Thread(target=record, args=(writers[name], results[name]), daemon=True).start()

    def has_written(name, after):
        assert writers[name].poll() is None, f"{name} exited"
        lines = results[name]
        return lines and lines[-1][0] > after and lines[-1][1].isdigit()

    def all_write(after):
        wait_until("all clients write", lambda: all(has_written(name, after) for name in WRITERS))

    all_write(0)
    restart = dcache("cluster", "restart", "--yes")
    assert restart.returncode == 0, restart.stderr
    all_write(time.monotonic())
    for name, lines in results.items():
        wrong = [(number, text) for number, (_, text) in enumerate(list(lines), 1) if text != str(number)]
        assert not wrong, f"{name} in a rolling restart: {wrong[:3]}"
        print(f"ok {name}: {len(lines)} increments through a rolling restart, each exactly once")
    wait_until("the cluster is healthy", lambda: json.loads(dcache("cluster", "status", "-o", "json").stdout)["health"] == "healthy")

    # A client may still use the gateway that it was given during the restart.
    Wire("127.0.0.1:6379")("CLIENT", "KILL", "TYPE", "normal")
    all_write(time.monotonic() + 0.5)
    _, port = Wire("127.0.0.1:26379")("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
    nodes[int(port) - 6379].kill()
    killed = time.monotonic()
    all_write(killed + RECOVERY_SECONDS)
    for name, lines in results.items():
        successes = [killed] + [at for at, text in list(lines) if at > killed and text.isdigit()]
        seconds = max(pairwise(successes), key=lambda gap: gap[1] - gap[0])[1] - killed
        assert seconds < RECOVERY_SECONDS, f"{name} wrote again after {seconds:.2f} s"
        print(f"ok {name}: wrote again {seconds:.2f} s after the crash of its gateway")


with contextlib.ExitStack() as processes:
    main(processes)
