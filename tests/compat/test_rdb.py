"""An RDB file of a real server goes into three nodes and out of them again, with every value compared."""

import pytest
import rdb_data
from dcache_support import Cluster, Redis
from programs import run

pytestmark = pytest.mark.ci


def test_import_and_export_preserve_every_value(source_program, dcache, node_variables, tmp_path):
    with Redis(program=source_program, directory=tmp_path) as source, source.connect(decode=True) as client:
        is_valkey = "valkey_version" in client.info("server")
        for database in rdb_data.DATABASES:
            rdb_data.fill(client, database)
        client.call("SELECT", 0)
        rdb_data.fill_large(client)
        client.call("FUNCTION", "LOAD", rdb_data.LIBRARY)

        assert client.call("SAVE") == "OK"
        expected = rdb_data.read(client)

    def check_load(path):
        with Redis(program=source_program, directory=path.parent) as server, server.connect(decode=True) as client:
            rdb_data.assert_equal(expected, rdb_data.read(client))

    exported, replicated = tmp_path / "exported/dump.rdb", tmp_path / "replicated/dump.rdb"
    exported.parent.mkdir()
    replicated.parent.mkdir()

    with Cluster(dcache, variables=node_variables) as cluster, cluster.nodes[0].connect(decode=True) as client:
        report = cluster.cli.json("import", tmp_path / "dump.rdb")
        assert report["checksum"] is True and not report["skipped"], report
        rdb_data.assert_equal(expected, rdb_data.read(client))

        # Redis and Valkey encode hashes with field TTLs differently.
        cluster.cli.run("export", "--rdb", exported, *(["--version", 80] if is_valkey else []))
        check_load(exported)

        run("redis-cli", "-p", cluster.nodes[0].port, "--rdb", replicated)
        if is_valkey:
            # This file has Redis's encoding, which Valkey cannot load.
            client.pipeline([["FLUSHALL"], ["FUNCTION", "FLUSH"]])
            cluster.cli.run("import", replicated)
            rdb_data.assert_equal(expected, rdb_data.read(client))
        else:
            check_load(replicated)
