"""Runs the image of cli/package/Containerfile without a container engine.

A container is a process of user 10001 in its own network, PID and mount namespaces. Its read-only root has this machine's /usr.
Host names are resolved through a shared /etc/hosts. There are no resource limits.
"""

import atexit
import itertools
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile

from dcache_support import CommandError, Process

ROOT = pathlib.Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "cli/package"
TOOLS = ROOT / "target/kubernetes-tools"
USER = 10001
IMAGE_ENV = dict(re.findall(r"(DCACHE_\w+)=(\S+)", (PACKAGE / "Containerfile").read_text().rsplit("FROM ", 1)[1]))
HOSTS_BYTES = 4096
numbers = itertools.count(2)
daemons = []


def run(*command, stdin=None):
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode:
        raise CommandError(f"{command}: {result.stdout}{result.stderr}")
    return result.stdout


class Daemon(Process):
    """A process in the scratch directory. If this program fails, the process's log is kept there as `NAME.log`."""

    def __init__(self, name, command):
        super().__init__(command, directory=pathlib.Path.home())
        self.name = name
        daemons.append(self)

    def send_signal(self, number):
        """Signals the whole process group, because `unshare` does not forward signals."""
        os.killpg(self.pid, number)


def save_logs():
    for daemon in daemons:
        with open(f"{daemon.name}.log", "a") as file:
            file.write(daemon.log())


def isolate(binary=None):
    """Restarts this program in private network and PID namespaces and a scratch directory, which is kept if it fails."""
    if os.getpid() != 1:
        if not TOOLS.exists():
            packages = ["kubernetes-helm=4", "kubernetes-server=1.34", "kubernetes-client", "etcd", "docker-compose"]
            run("micromamba", "create", "-y", "-p", TOOLS, "-c", "conda-forge", *packages)
        scratch = tempfile.mkdtemp()
        env = {"PATH": f"{TOOLS}/bin:{os.environ['PATH']}", "HOME": scratch, "TMPDIR": scratch}
        command = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", sys.executable, "-u", *sys.argv]
        if subprocess.run(command, env=env, check=False).returncode:
            sys.exit(f"the logs are in {scratch}")
        shutil.rmtree(scratch)
        sys.exit()

    def report_failure(*error):
        sys.__excepthook__(*error)
        save_logs()

    # `atexit` would be too late, because each `Process` deletes its log then.
    sys.excepthook = report_failure

    if binary:
        atexit.register(os.remove, shutil.copy(binary, pathlib.Path.home() / "dcache"))
    os.chdir(pathlib.Path.home())
    run("sh", "-ec", "ip link set lo up; ip link add br0 address 02:00:00:00:00:01 type bridge; "
        "ip addr add 10.9.0.1/16 dev br0; ip link set br0 up")
    pathlib.Path("hosts").touch()


def publish(names):
    """Replaces the containers' host names, given by address. One write of a fixed size means that readers see no gap."""
    lines = [f"{address} {' '.join(aliases)}\n" for address, aliases in {"127.0.0.1": ["localhost"], **names}.items()]
    with open("hosts", "r+") as file:
        file.write("".join(lines).ljust(HOSTS_BYTES, "\n"))


def volume(name):
    path = pathlib.Path("volumes", name)
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, USER, USER)
    return path


class Container:
    """An address and a root directory, in which commands can be started. `mounts` maps paths in it to volumes."""

    def __init__(self, name, env, mounts):
        number = next(numbers)
        self.name, self.address = name, f"10.9.{number // 256}.{number % 256}"
        self.env = {"PATH": "/opt:/usr/bin:/usr/sbin", "HOME": "/var/lib/dcache", **IMAGE_ENV, **env}
        self.network = Process(["unshare", "--net", "sh", "-c", "echo created; exec sleep inf"])
        self.network.wait_for_log("created")
        self.enter = ["nsenter", "--net", "--target", str(self.network.pid)]
        run("sh", "-ec", f"ip link add v{number} type veth peer name eth0 netns {self.network.pid}; ip link set v{number} master br0 up")
        run(*self.enter, "sh", "-ec", f"ip link set lo up; ip addr add {self.address}/16 dev eth0; ip link set eth0 up")
        self.root = pathlib.Path(f"roots/{number}")
        self.mounts = []
        files = {"/etc/hosts": "hosts", "/opt/dcache": "dcache", "/dev/null": "/dev/null", "/dev/urandom": "/dev/urandom"}
        for path, source in {"/usr": "/usr", "/proc": "/proc", **files, **mounts}.items():
            target = self.root / path[1:]
            target.parent.mkdir(parents=True, exist_ok=True)
            (target.touch if path in files else target.mkdir)()
            self.mounts.append(shlex.join(["mount", "--bind", "-w" if path in mounts else "-r", str(source), str(target)]))
        for link in ["bin", "lib", "lib64"]:
            (self.root / link).symlink_to(f"usr/{link}")
        (self.root / "etc/host.conf").write_text("multi on\n")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")

    def command(self, words):
        script = "; ".join([*self.mounts, f'exec chroot --userspec {USER}:{USER} {self.root} "$@"'])
        env = [f"{name}={value}" for name, value in self.env.items()]
        return [*self.enter, "unshare", "--pid", "--fork", "--mount-proc", "sh", "-ec", script, "-", "/usr/bin/env", "-i", *env, *words]

    def start(self, words):
        return Daemon(self.name, self.command(words))

    def exec(self, *words):
        return run(*self.command(words), stdin="")

    def remove(self):
        self.network.close()
