"""Servers, clusters and clients for the Python tests and benchmarks. Import it with `PYTHONPATH=tests/support`.

    with Cluster("target/release/dcache") as cluster, cluster.nodes[0].connect() as client:
        cluster.cli.run("namespace", "set", "sessions", "--prefix", "session:")
        client.call("SET", "session:1", "value")
        cluster.nodes[1].restart(signal.SIGKILL)
        cluster.wait_until_healthy()

A constructor starts its processes and waits until they are ready. `close`, or the end of a `with` block, kills them and
deletes their temporary directories. Everything listens on loopback. The package needs Linux and only the standard library.
"""

from .cli import Cli, CommandError, isolated_environment
from .client import Client, Push, ReplyError, connect, encode
from .cluster import Cluster
from .local import LocalCluster
from .ports import free_port
from .process import Process, ProcessExited
from .s3 import S3Server
from .servers import Memcached, Node, Redis, Server
from .tls import Certificate
from .usage import cpu_seconds, peak_resident_bytes, reset_peak, resident_bytes
from .waiting import poll, wait_until

__all__ = [
    "Certificate",
    "Cli",
    "Client",
    "Cluster",
    "CommandError",
    "LocalCluster",
    "Memcached",
    "Node",
    "Process",
    "ProcessExited",
    "Push",
    "Redis",
    "ReplyError",
    "S3Server",
    "Server",
    "connect",
    "cpu_seconds",
    "encode",
    "free_port",
    "isolated_environment",
    "peak_resident_bytes",
    "poll",
    "reset_peak",
    "resident_bytes",
    "wait_until",
]
