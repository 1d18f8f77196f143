#!/usr/bin/env python3
"""Server CPU of a request in several settings side by side, and what a crowd of new TLS clients costs the others.

    costs.py [--rounds N] [--parts plain,evicting,scripts,rules,tags,tls,crowd,growth,observing,cores,tail] [--before DCACHE]
             [--valkey VALKEY_SERVER] PATH_TO_DCACHE

One server thread on one core, redis-benchmark on another; 50 connections, pipeline 16, 100,000 keys of 100 B unless a line says otherwise.
The cases of a group take turns. Printed are their medians, and the medians of their ratios to the group's first case.
"""

from __future__ import annotations

import argparse
import glob
import json
import os
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from scripts import BUCKET
from tags import Client, Server, start

DOORS = "--gateway 127.0.0.1:{port} --control 127.0.0.1:{control} --listen 127.0.0.1:0 --peers 127.0.0.1:0"
GET, SET = "GET key:__rand_int__", "SET key:__rand_int__ " + "v" * 100


@dataclass
class Case:
    name: str
    server: Server
    words: str

    def load(self, requests: int, core: int) -> list[str]:
        return f"taskset -c {core} redis-benchmark -q -p {self.server.port} -P 16 -r 100000 -n {requests} {self.words}".split()

    def cpu_ns(self) -> int:
        total = 0
        for path in glob.glob(f"/proc/{self.server.process.pid}/task/*/schedstat"):
            with open(path) as file:
                total += int(file.read().split()[0])
        return total

    def run(self, requests: int, core: int = 1) -> float:
        """Microseconds of CPU a request."""
        before = self.cpu_ns()
        subprocess.run(self.load(requests, core), check=True, capture_output=True)
        return (self.cpu_ns() - before) / requests / 1000


class Bench(ExitStack):
    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__()
        self.args = args

    def serve(self, command: str) -> Server:
        server = start(command, self.enter_context(tempfile.TemporaryDirectory()))
        self.callback(server.process.wait)
        self.callback(server.process.kill)
        return server

    def node(self, flags: str = "", program: str | None = None, cores: str = "0") -> Server:
        return self.serve(f"taskset -c {cores} {program or self.args.dcache} node start {DOORS} --data-dir {{dir}}/d --memory 1GiB {flags}")

    def valkey(self, flags: str = "") -> Server:
        return self.serve(f"taskset -c 0 {self.args.valkey} --bind 127.0.0.1 --port {{port}} --save '' {flags}")

    def certificate(self) -> str:
        """A file with a key and its self-signed certificate."""
        pem = self.enter_context(tempfile.TemporaryDirectory()) + "/node.pem"
        make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node -addext subjectAltName=IP:127.0.0.1"
        subprocess.run([*make.split(), "-keyout", pem, "-out", pem], check=True, capture_output=True)
        return pem

    def compare(self, what: str, cases: list[Case], requests: int = 160_000) -> None:
        for case in cases:
            case.run(3 * requests)
        rounds = [[case.run(requests, self.args.client_core) for case in cases] for _ in range(self.args.rounds)]
        for at, case in enumerate(cases):
            cpu, ratio = statistics.median(one[at] for one in rounds), statistics.median(one[at] / one[0] for one in rounds)
            print(f"{what:<22}{case.name:<28}{cpu:6.2f} us {ratio:6.2f}", flush=True)

    def plain(self) -> None:
        servers = {"Valkey": self.valkey()} if self.args.valkey else {}
        servers |= {"before": self.node(program=self.args.before)} if self.args.before else {}
        servers |= {"dcache": self.node()}
        for words in (SET, GET, "HSET h:__rand_int__ f v", "ZADD z:__rand_int__ __rand_int__ m"):
            self.compare(words.split()[0], [Case(name, server, words) for name, server in servers.items()])
        for words in (SET, GET):
            self.compare(f"{words[:3]}, no pipeline", [Case(name, server, f"-P 1 {words}") for name, server in servers.items()], 20_000)

    def evicting(self) -> None:
        """Writes of new keys to a full cache."""
        servers = {"Valkey": self.valkey("--maxmemory-policy allkeys-lru"), "dcache": self.node()}
        servers |= {"before": self.node(program=self.args.before)} if self.args.before else {}
        for length, requests in ((100, 200_000), (1000, 60_000), (8000, 16_000)):
            for server in servers.values():
                Client(server.port).ask(b"FLUSHALL")
                Client(server.port).ask(b"CONFIG", b"SET", b"maxmemory", b"64mb")
            words = f"-r 100000000 SET key:__rand_int__ {'v' * length}"
            self.compare(f"SET of {length} B", [Case(name, server, words) for name, server in servers.items()], requests)

    def rules(self) -> None:
        node = self.node()
        Client(node.port).ask(*b"ACL SETUSER app on >pw ~app:* ~key:* +@all -@dangerous".split())
        for words in (SET, GET):
            self.compare(words[:3], [Case("all rights", node, words), Case("two patterns", node, f"--user app -a pw {words}")])

    def tags(self) -> None:
        plain, tagged = self.node(), self.node()
        self.compare("SET", [Case("no tags", plain, SET), Case("two tags", tagged, f"{SET} TAGS 2 home t:__rand_int__")])
        Client(tagged.port).ask(b"INVALIDATE", b"TAG", b"other")
        self.compare("GET", [Case("no tags", plain, GET), Case("two tags", tagged, GET)])

    def tls(self) -> None:
        pem = self.certificate()
        node = self.node(f"--tls-cert {pem} --tls-key {pem} --tls-mode optional")
        valkey = self.valkey(f"--tls-port {{control}} --tls-cert-file {pem} --tls-key-file {pem} --tls-auth-clients no")
        for words in (SET, GET):
            by_tls = f"--tls --cacert {pem} {words}"
            self.compare(f"{words[:3]}, TLS", [Case("Valkey", valkey, f"-p {valkey.port + 1} {by_tls}"), Case("dcache", node, by_tls)])

    def crowd(self) -> None:
        pem = self.certificate()
        node = self.node(f"--tls-cert {pem} --tls-key {pem} --tls-mode optional", cores="0,1")
        client = Client(node.port)

        def p99_ms(command: list[str]) -> float:
            waits: list[float] = []
            with subprocess.Popen(command, stdout=subprocess.DEVNULL) as meanwhile:
                while meanwhile.poll() is None:
                    time.sleep(0.0005)
                    begun = time.perf_counter()
                    client.ask(b"GET", b"k")
                    waits.append((time.perf_counter() - begun) * 1000)
            return statistics.quantiles(waits, n=100)[98]

        crowd = Case("crowd", node, f"--tls --cacert {pem} -c 1000 -P 1 PING").load(1000, 1)
        quiet, busy = zip(*((p99_ms(["sleep", "0.5"]), p99_ms(crowd)) for _ in range(self.args.rounds)), strict=True)
        print(f"p99 of a GET: {statistics.median(quiet):.2f} ms, and {statistics.median(busy):.2f} ms while 1,000 clients connect by TLS")

    def observing(self) -> None:
        """`auto` beside `lru` where all keys are hot and sampled."""
        small = {policy: self.node() for policy in ("lru", "auto")}
        for policy, node in small.items():
            self.operate(node, f"namespace set default --memory-max 1MiB --eviction {policy}")
            Case("fill", node, f"-r 12000 {SET}").run(200_000)
        self.compare("GET in 1 MiB", [Case(policy, node, f"-r 12000 {GET}") for policy, node in small.items()])

    def cores(self) -> None:
        """Requests a second when servers and generator share all cores."""
        valkey = f"{self.args.valkey} --bind 127.0.0.1 --port {{port}} --save '' --io-threads"
        servers = {f"Valkey, {count} I/O": self.serve(f"{valkey} {count}") for count in (1, 2)} | {"dcache": self.node(cores="0,1")}

        def rate(server: Server, words: str, requests: int) -> float:
            begun, before = time.monotonic(), sum(os.times()[2:4])
            subprocess.run(Case("", server, words).load(requests, 0)[3:], check=True, capture_output=True)
            took = time.monotonic() - begun
            if server is servers["dcache"]:
                busy.append((sum(os.times()[2:4]) - before) / took)
            return requests / took

        for what, words, requests in (("SET", SET, 600_000), ("GET", GET, 600_000), ("GET, no pipeline", f"-P 1 {GET}", 50_000)):
            busy: list[float] = []
            rounds = [[rate(server, words, requests) for server in servers.values()] for _ in range(self.args.rounds)]
            rates = ", ".join(f"{name} {statistics.median(one[at] for one in rounds):.0f}" for at, name in enumerate(servers))
            print(f"{what}: {rates}; of Valkey's best {statistics.median(one[2] / max(one[:2]) for one in rounds):.2f}")
            print(f"  against dcache the generator's one thread is busy {statistics.median(busy):.0%} of the time", flush=True)

    def tail(self) -> None:
        """Latency in an open loop at 70 % of Valkey's highest rate. `dcache bench` reaches Valkey at the address that a node announces."""
        sign = self.node("--announce 127.0.0.2")
        words = f"taskset -c 0 {self.args.valkey} --bind 127.0.0.2 --port {sign.port}"
        valkey = subprocess.Popen([*words.split(), "--save", ""], stdout=subprocess.DEVNULL)
        self.callback(valkey.wait)
        self.callback(valkey.kill)
        servers = {"Valkey": sign, "dcache": self.node()}

        def bench(server: Server, flags: str = "") -> dict[str, Any]:
            words = f"taskset -c 1 {self.args.dcache} bench --duration 3s --yes -o json --endpoint 127.0.0.1:{server.port + 1} {flags}"
            return json.loads(subprocess.run(words.split(), check=True, capture_output=True).stdout)

        rate = int(0.7 * bench(sign)["rate"])
        rounds = [[bench(server, f"--rate {rate}")["latencyUs"] for server in servers.values()] for _ in range(self.args.rounds)]
        for field in ("p50", "p99", "p999"):
            medians = ", ".join(f"{name} {statistics.median(one[at][field] for one in rounds):.0f}" for at, name in enumerate(servers))
            print(f"{field} in us at {rate} a second: {medians}; {statistics.median(one[1][field] / one[0][field] for one in rounds):.2f}")

    def operate(self, node: Server, words: str) -> None:
        subprocess.run([self.args.dcache, *words.split(), "--endpoint", f"127.0.0.1:{node.port + 1}"], check=True, capture_output=True)

    def scripts(self) -> None:
        servers = {"Valkey": self.valkey(), "dcache": self.node()}
        if self.args.before:
            servers["before"] = self.node(program=self.args.before)
        for title, script in (("token bucket", BUCKET), ("the same with a loop", f"for i = 1, 2 do end {BUCKET}")):
            cases = []
            for name, server in servers.items():
                digest = subprocess.check_output(["redis-cli", "-p", str(server.port), "SCRIPT", "LOAD", script], text=True)
                cases.append(Case(name, server, f"-r 10000 EVALSHA {digest} 1 bucket:__rand_int__ 1000 10 100"))
            self.compare(title, cases, 24_000)

    def growth(self) -> None:
        small, large = self.node(), self.node()
        Case("fill", large, f"-r 1000000 {SET}").run(4_000_000)
        spaces = {count: self.node() for count in (20, 200)}
        for count, node in spaces.items():
            for number in range(count):
                self.operate(node, f"namespace set n{number} --prefix key:{number * 1000 // count:010}")
        for words in (SET, GET):
            cases = [Case("as above", small, words), Case("1 M keys", large, f"-r 1000000 {words}"), Case("500 connections", small, f"-c 500 {words}")]
            self.compare(words[:3], cases + [Case(f"{count} namespaces", node, words) for count, node in spaces.items()], 640_000)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--parts", default="plain,rules,tags,crowd,growth")
    parser.add_argument("--client-core", type=int, default=1, help="0: the server's, which then never sleeps and wakes for a slow client")
    parser.add_argument("--before", type=os.path.realpath)
    parser.add_argument("--valkey", help="needed by the part tls")
    parser.add_argument("dcache", type=os.path.realpath)
    args = parser.parse_args()
    for part in args.parts.split(","):
        with Bench(args) as bench:
            getattr(bench, part)()


if __name__ == "__main__":
    main()
