"""Measures the time from a commit's return to the invalidation of its key, at 200 commits a second.

    tests/compat/run target/release/dcache postgres/bench_latency.py -s

A second thread polls the cache about every 0.3 ms, so the results include up to that much.
"""

import queue
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

COMMITS = 4000
COMMITS_PER_SECOND = 200


@pytest.mark.nodes(3)
@pytest.mark.parametrize("has_standby", [False, True])
@pytest.mark.parametrize("kind", ["tags", "keys"])
def test_latency(request, cache, primary, kind, has_standby):
    replicas = [request.getfixturevalue("standby").url] if has_standby else []
    cache.describe(primary.url, {"product": {kind: ["product:{id}"], "all": {"tags": ["product"]}}}, readReplicas=replicas)
    cache.follow()
    cache.fill(*(f"product:{id_}" for id_ in range(COMMITS)))
    committed = queue.Queue()

    def measure():
        id_, committed_at = committed.get(timeout=30)
        while cache.redis.exists(f"product:{id_}"):
            assert time.monotonic() < committed_at + 30
            time.sleep(0.0002)
        return (time.monotonic() - committed_at) * 1000

    with ThreadPoolExecutor(1) as pool:
        samples = pool.submit(lambda: [measure() for _ in range(COMMITS)])
        started_at = time.monotonic()

        for id_ in range(COMMITS):
            time.sleep(max(0, started_at + id_ / COMMITS_PER_SECOND - time.monotonic()))
            primary.sql(f"UPDATE product SET price = 1 WHERE id = {id_}")
            committed.put((id_, time.monotonic()))

    cuts = statistics.quantiles(samples.result(), n=100)
    print(f"\n{kind}, {len(replicas)} standbys: median {cuts[49]:.1f} ms, p99 {cuts[98]:.1f} ms, max {max(samples.result()):.1f} ms")
