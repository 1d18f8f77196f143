"""Starts dcache and its peers in the shapes in which they are deployed."""

import json
import subprocess

from dcache_support import Certificate, Memcached, Server, free_port, wait_until

from harness.measure import System

SHARDS = 3
AMPLE_MEBIBYTES = 2048


class Deployment(System):
    """The servers of one deployment, and the ports over which clients spread.

    `ports` has those ports by protocol: `resp`, `tls` or `memcached`. A command that is sent to each of the `primaries` reaches
    all keys. If `is_cluster_aware` is set, clients send each command to the primary of its slot.
    """

    def __init__(self, servers, primaries, ports, *, is_cluster_aware=False):
        super().__init__(*servers)
        self.primaries = primaries
        self.ports = ports
        self.is_cluster_aware = is_cluster_aware

    def call_primaries(self, *words):
        for primary in self.primaries:
            primary.call(*words)


class Deployments:
    """Starts deployments in which each server has `mebibytes` of memory. If that is ample, the peer keeps its default of no limit."""

    def __init__(self, run, mebibytes=AMPLE_MEBIBYTES):
        self.run = run
        self.mebibytes = mebibytes
        self.certificate = Certificate.create(run.directory())
        self.tls = self.certificate.client_context()

        self.node_options = {"memory": f"{mebibytes}MiB", "certificate": self.certificate, "tls_mode": "optional"}
        self.node_options["listeners"] = ["memcached"]

    def standalone(self, *flags):
        node = self.run.node(*flags, **self.node_options)

        return Deployment([node], [node], ports_of([node]))

    def one_primary(self):
        """Three nodes with one partition, and clients at its primary."""
        return self.cluster(gateways=1, partitions=1)

    def cluster(self, gateways=SHARDS, **settings):
        """Three nodes, and clients at the `gateways` nodes that are the primaries of the most partitions."""
        nodes = System.from_cluster(self.run.cluster(SHARDS, **self.node_options, **settings)).servers

        return Deployment(nodes, nodes[:1], ports_of(nodes[:gateways]))

    def cluster_without_gateways(self):
        nodes = self.run.cluster(SHARDS, memory=f"{self.mebibytes}MiB").nodes

        return Deployment(nodes, nodes[:1], {"resp": [node.cluster_port for node in nodes]}, is_cluster_aware=True)

    def peer(self, *, has_replica=False):
        """The peer, and memcached for the clients that speak its protocol."""
        tls_port = free_port()
        files = ["--tls-cert-file", self.certificate.path, "--tls-key-file", self.certificate.key]
        primary = self.start_peer("--tls-port", tls_port, *files, "--tls-auth-clients", "no")

        memcached = self.run.enter_context(Memcached(f"--memory-limit={self.mebibytes}"))
        replicas = [self.start_replica(primary)] if has_replica else []

        ports = {"resp": [primary.port], "tls": [tls_port], "memcached": [memcached.port]}
        return Deployment([primary, *replicas, memcached], [primary], ports)

    def peer_with_replica(self):
        return self.peer(has_replica=True)

    def peer_cluster(self):
        """The peer in cluster mode, with three primaries and a replica of each."""
        servers = [self.start_peer("--cluster-enabled", "yes", "--cluster-port", free_port()) for _ in range(2 * SHARDS)]
        create = ["redis-cli", "--cluster", "create", *(server.address for server in servers)]
        subprocess.run([*create, "--cluster-replicas", "1", "--cluster-yes"], capture_output=True, check=True)

        def is_formed():
            links = [server.info("replication").get("master_link_status") for server in servers]
            return links.count("up") == SHARDS and all(b"cluster_state:ok" in server.call("CLUSTER", "INFO") for server in servers)

        wait_until(is_formed, "the peer's cluster")
        primaries = [server for server in servers if server.info("replication")["role"] == "master"]
        return Deployment(servers, primaries, {"resp": [primary.port for primary in primaries]}, is_cluster_aware=True)

    def proxied_peers(self):
        """Three instances of twemproxy before three pairs of the peer."""
        primaries = [self.start_peer() for _ in range(SHARDS)]
        replicas = [self.start_replica(primary) for primary in primaries]
        proxies = [self.start_proxy(primaries) for _ in range(SHARDS)]

        return Deployment([*proxies, *primaries, *replicas], primaries, {"resp": [proxy.port for proxy in proxies]})

    def start_peer(self, *flags):
        limit = ["--maxmemory", f"{self.mebibytes}mb", "--maxmemory-policy", "allkeys-lru"]

        return self.run.peer(*(limit if self.mebibytes < AMPLE_MEBIBYTES else []), *flags)

    def start_replica(self, primary):
        replica = self.start_peer("--replicaof", "127.0.0.1", primary.port)
        wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "the peer's replica")

        return replica

    def start_proxy(self, primaries):
        port = free_port()
        servers = "".join(f"\n    - {primary.address}:1" for primary in primaries)
        settings = {"listen": f"127.0.0.1:{port}", "redis": True, "hash": "fnv1a_64", "hash_tag": "{}", "distribution": "ketama"}

        path = self.run.directory() / "twemproxy.yml"
        path.write_text("pool:" + "".join(f"\n  {name}: {json.dumps(value)}" for name, value in settings.items()) + f"\n  servers:{servers}\n")

        command = ["nutcracker", f"--conf-file={path}", "--stats-addr=127.0.0.1", f"--stats-port={free_port()}"]
        return self.run.enter_context(Server(command, port))


def ports_of(nodes):
    gateways = [node.port for node in nodes]

    return {"resp": gateways, "tls": gateways, "memcached": [node.addresses["memcached"] for node in nodes]}
