"""redis-py with its defaults: redis_py.py cluster|plain ADDRESS KEYS. By TLS when TLS_CA names the authority of the nodes' certificates."""
import os
import sys

import redis
from redis.cluster import ClusterNode, RedisCluster

from history import History

mode, address, keys = sys.argv[1:4]
host, port = address.rsplit(":", 1)
tls = {"ssl": True, "ssl_ca_certs": os.environ["TLS_CA"], "ssl_check_hostname": True} if "TLS_CA" in os.environ else {}
if mode == "cluster":
    client = RedisCluster(startup_nodes=[ClusterNode(host, int(port))], **tls)
else:
    client = redis.Redis(host, int(port), **tls)
History(keys, client.get, client.set).run()
