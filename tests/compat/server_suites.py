#!/usr/bin/env python3
"""Runs the tests that Redis and memcached have of themselves against dcache, a file at a time and each on fresh nodes.

    server_suites.py redis|memcached SOURCE_FOLDER PATH_TO_DCACHE [--nodes N] [--pinned] [--only FILE,FILE] [--logs FOLDER]

SOURCE_FOLDER is the server's unpacked source; it is copied and not changed. Every failure is printed, then the shares: of all tests that
ran, and of those about what dcache claims. `suites/not-claimed.txt` names the others, with the reason. Needs tclsh or perl.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from dcache_support import Cluster, Node

REDIS_FILES = (
    "bitfield bitops dump expire functions geo hyperloglog info-command introspection introspection-2 keyspace latency-monitor multi "
    "other pause protocol pubsub pubsubshard quit scan scripting slowlog sort tracking type/hash type/hash-field-expire type/incr "
    "type/list type/list-2 type/list-3 type/set type/stream type/stream-cgroups type/string type/zset"
)
REDIS_TAGS = "-slow -needs:debug -needs:repl -needs:save -needs:pfdebug -large-memory"

# Those of the text protocol that need no server with flags of their own.
MEMCACHED_FILES = (
    "bogus-commands cas expirations flags flush-all getandtouch getset incrdecr issue_104 issue_108 issue_140 issue_152 issue_163 "
    "issue_183 issue_29 issue_3 issue_42 issue_68 issue_70 line-lengths malicious-commands metaget multiversioning noreply quit stats "
    "stats-detail touch whitespace"
)

# A failed test leaves its connection, and the server, in any state: the next one would fail for that.
RESET_AFTER_FAILURE = """
    if {$failed} {
        catch {reconnect}
        foreach words {{client unpause} {script kill} {config set maxmemory 0}} { catch {r {*}$words} }
        catch { foreach {- id} [regexp -all -inline -line {^id=(\\d+) .* flags=b } [r client list]] { r client unblock $id } }
    }
    if {$::dump_logs && $failed} {"""

# Seconds without any progress after which a test counts as failed and its file is run again without it, and how often.
STANDS_STILL = 45
ATTEMPTS = 8


@dataclass
class Result:
    file: str
    test: str
    # Empty: it passed.
    error: str = ""


@contextmanager
def cluster(args: argparse.Namespace) -> Iterator[dict[str, str]]:
    """The addresses of the first of some fresh nodes."""
    variables = {"DCACHE_FORCE_COMPRESSION": os.environ.get("DCACHE_FORCE_COMPRESSION", "0")}
    settings = {"memory": "512MiB", "variables": variables, "listeners": ["memcached"]}
    if args.nodes > 1:
        servers = Cluster(args.dcache, args.nodes, flags=["--debug-commands"], **settings)
        first = servers.nodes[0]
    else:
        servers = first = Node(args.dcache, "--debug-commands", **settings)
    with servers:
        if args.pinned:
            first.cli.run("namespace", "set", "suite", "--database", "9", "--placement", "pinned", "--yes")
        yield first.addresses


def output_of(command: list[str], source: Path, environment: dict[str, str]) -> str:
    """What a suite prints; nothing that it started is left."""
    with tempfile.TemporaryFile() as told:
        process = subprocess.Popen(command, cwd=source, env=os.environ | environment, stdout=told, stderr=told, start_new_session=True)
        try:
            process.wait(600)
        finally:
            try:
                os.killpg(process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        told.seek(0)
        return re.sub(r"\x1b\[[0-9;]*m", "", told.read().decode(errors="replace"))


def prepare_redis(source: Path) -> None:
    for tool in ("server", "cli", "benchmark", "check-aof", "check-rdb", "sentinel"):
        (source / f"src/redis-{tool}").unlink(missing_ok=True)
        (source / f"src/redis-{tool}").symlink_to(shutil.which("redis-cli") or "/bin/false")
    for name, old, new in (
        ("test", "\n    if {$::dump_logs && $failed} {", RESET_AFTER_FAILURE),
        # The suite cuts the length of this prefix from every error, which hides the cause of those that lack it.
        ("test", "set msg [string range $error 10 end]", "set msg [regsub {^assertion:} $error {}]"),
        ("server", "        r config set $param $val\n\n", "        catch {r config set $param $val}\n\n"),
    ):
        path = source / f"tests/support/{name}.tcl"
        path.write_text(path.read_text().replace(old, new))
    # How Redis lays out its lists changes no reply; the tests behind such a line would not run at all.
    for path in (source / "tests/unit/type").glob("list*.tcl"):
        path.write_bytes(re.sub(rb"(?m)^.*config.set list-compress-depth.*$", rb"catch {\g<0>}", path.read_bytes()))


def prepare_memcached(source: Path) -> None:
    # The tests ask the server's program what it was built with: nothing.
    (source / "memcached-debug").symlink_to("/bin/true")
    for name, old, new in (
        ("lib/MemcachedTest.pm", 'print $sock "debugtime $move\\r\\n";\n    <$sock>;', "sleep $move;"),
        # Later releases pass over the value of a broken request, as dcache does, and have no second error.
        ("cas.t", 'is(scalar <$sock>, "ERROR\\r\\n", "error out on barval2 parsing");', 'fail("a second error");'),
    ):
        path = source / "t" / name
        path.write_text(path.read_text().replace(old, new))


def run_redis(args: argparse.Namespace, source: Path, file: str) -> tuple[list[Result], str]:
    stuck: list[str] = []
    for _ in range(ATTEMPTS):
        with cluster(args) as node:
            host, port = node["gateway"].rsplit(":", 1)
            words = ["--host", host, "--port", port, "--single", f"unit/{file}", "--tags", REDIS_TAGS, "--timeout", str(STANDS_STILL)]
            words += ["--durable", "--ignore-encoding", "--ignore-digest", "--dont-clean", "--dont-pre-clean"]
            words += ["--baseport", str(21111 + 64 * REDIS_FILES.split().index(file))]
            told = output_of(["./runtest", *words, *(word for test in stuck for word in ("--skiptest", test))], source, {})
        if not (test := re.search(r"(?m)^sock\w+ => \(IN PROGRESS\) (.*)", told)):
            break
        stuck.append(test[1])
    results = [Result(file, test, "it stands still") for test in stuck]
    results += [Result(file, test) for test in re.findall(r"(?m)^\[ok\]: (.*) \(\d+ ms\)$", told)]
    for test, error in re.findall(r"(?m)^\[(?:err|exception)\]: (.*)\n(.*)", told):
        results.append(Result(file, test.rsplit(" in tests/", 1)[0], error or "no reason"))
    if "[TIMEOUT]" in told:
        results.append(Result(file, "the rest of the file", "it stands still"))
    return results, told


def run_memcached(args: argparse.Namespace, source: Path, file: str) -> tuple[list[Result], str]:
    with cluster(args) as node:
        told = output_of(["timeout", "60", "perl", f"t/{file}.t"], source, {"T_MEMD_USE_DAEMON": node["memcached"]})
    results = []
    for has_failed, number, test, details in re.findall(r"(?m)^(not )?ok (\d+)(.*)\n((?:\n|#.*\n)*)", told):
        results.append(Result(file, f"{number}{test}", " ".join(details.split()) + "." if has_failed else ""))
    planned = re.search(r"(?m)^1\.\.(\d+)", told)
    missing = int(planned[1]) - len(results) if planned else 1
    return results + [Result(file, "the rest of the file", "it did not run")] * missing, told


def not_claimed(server: str) -> list[tuple[re.Pattern[str], str]]:
    lines = (Path(__file__).parent / "suites/not-claimed.txt").read_text().splitlines()
    rows = [line.split(" | ") for line in lines if line.startswith(server)]
    return [(re.compile(pattern), reason) for _, pattern, reason in rows]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server", choices=["redis", "memcached"])
    parser.add_argument("source", type=Path)
    parser.add_argument("dcache", type=os.path.realpath)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--pinned", action="store_true", help="the database of Redis's tests is kept on one node")
    parser.add_argument("--only", type=lambda text: text.split(","))
    parser.add_argument("--logs", type=Path, help="keeps what each file printed")
    args = parser.parse_args()
    run, names = (run_redis, REDIS_FILES) if args.server == "redis" else (run_memcached, MEMCACHED_FILES)
    files = args.only or names.split()
    with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(3) as pool:
        source = Path(shutil.copytree(args.source, Path(scratch, "source"), symlinks=True))
        (prepare_redis if args.server == "redis" else prepare_memcached)(source)
        runs = list(pool.map(lambda file: run(args, source, file), files))
    passed, failed, left_out, rules = 0, 0, Counter[str](), not_claimed(args.server)
    for file, (results, told) in zip(files, runs):
        if args.logs:
            args.logs.mkdir(exist_ok=True)
            (args.logs / file.replace("/", "-")).write_text(told)
        for result in results:
            line = f"{result.file}: {result.test}: {result.error}"
            if not result.error:
                passed += 1
            elif reason := next((reason for pattern, reason in rules if pattern.search(line)), None):
                left_out[reason] += 1
            else:
                failed += 1
                print(line[:300])
    for reason, count in left_out.most_common():
        print(f"not claimed, {count}: {reason}")
    claimed, ran = passed + failed, passed + failed + left_out.total()
    print(f"{passed} pass: {100 * passed / ran:.1f} % of {ran} that ran, {100 * passed / claimed:.1f} % of {claimed} that are claimed")
    return 0 if passed >= 0.95 * claimed else 1


if __name__ == "__main__":
    sys.exit(main())
