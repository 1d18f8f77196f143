"""Calls every route of a local four-node cluster, and validates each request and response against the served description.

Usage: responses.py BINARY [INIT_FLAG...]. Fails if a route never succeeds, or if a response has a field that is not described.
"""

import os
import signal
import sys

import jsonschema
import openapi_spec_validator
import requests
from dcache_support import Client, LocalCluster, wait_until

BASE = "http://127.0.0.1:7401"
GATEWAY_PORT = 6379
TIMEOUT_SECONDS = 90
POLL_INTERVAL_SECONDS = 0.2

# The OpenAPI description, which `main` fetches from the cluster.
API = {}
succeeded = set()


def validate(value, message, media_type="application/json"):
    if "$ref" in message:
        message = API["components"]["responses"][message["$ref"].split("/")[-1]]
    schema = {**message["content"][media_type]["schema"], "components": API["components"]}
    jsonschema.Draft202012Validator(schema).validate(value)


def call(method, path, body=None, query=None, status=200, headers=None, **names):
    operation = API["paths"][path][method]
    assert set(query or {}) <= {parameter["name"] for parameter in operation.get("parameters", [])}, query
    if body is not None:
        validate(body, operation["requestBody"])
    response = requests.request(method, BASE + path.format(**names), json=body, params=query, headers=headers, timeout=TIMEOUT_SECONDS)
    assert response.status_code == status, (method, path, response.status_code, response.text)
    media_type = response.headers["content-type"].split(";")[0]
    value = response.json() if media_type == "application/json" else response.text
    validate(value, operation["responses"][str(status)], media_type)
    if status == 200:
        succeeded.add((method, path))
    return value


def routes():
    return {(method, path) for path, methods in API["paths"].items() for method in methods}


def start(kind, nodes=(), **fields):
    plan = call("post", "/v1/plan", {"kind": kind, "nodes": list(nodes)})
    plan = {name: value for name, value in plan.items() if name not in ("apiVersion", "kind", "warnings")}
    return call("post", "/v1/operations", {"plan": plan, **fields})["id"]


def finish(operation):
    def is_done():
        return call("get", "/v1/operations/{id}", query={"moves": "true"}, id=operation)["state"] == "done"

    wait_until(is_done, f"operation {operation}", TIMEOUT_SECONDS, interval=POLL_INTERVAL_SECONDS)


def kill(cluster, name):
    [pid] = [node["pid"] for node in cluster.nodes if node["name"] == name]
    os.kill(pid, signal.SIGKILL)


def read_everything():
    queries = {"/v1/locate": {"key": "s:1"}, "/v1/trace": {"id": 1}}
    for method, path in sorted(routes()):
        if method == "get" and "{id}" not in path and path != "/v1/snapshots/file":
            call(method, path, query=queries.get(path), name="default")


def configuration_and_keys():
    call("put", "/v1/namespaces/{name}", {"name": "s", "match": {"prefix": "s:"}, "persist": "1s"}, name="s")
    call("put", "/v1/settings", {"set": {"slowlog-log-slower-than": "0"}})
    call("put", "/v1/log-filter", {"filter": "info", "forMs": 60000})
    call("post", "/v1/apply", {"owner": "test", "namespaces": [{"name": "t", "match": {"database": 1}}]})
    call("delete", "/v1/namespaces/{name}", name="t")
    call("put", "/v1/pins/{pattern}", pattern="jobs:*:")
    call("get", "/v1/pins")
    call("delete", "/v1/pins/{pattern}", pattern="jobs:*:")
    source = call("put", "/v1/sources/{name}", {"identity": {"slot": "s"}, "reason": "the source is new"}, name="shop")
    call("post", "/v1/sources/{name}/heartbeat", {"follower": "a:1", "state": "streaming", "lagMs": 1}, name="shop")
    call("post", "/v1/sources/{name}/resets", {"revision": source["revision"], "standbys": ""}, name="shop")
    call("get", "/v1/sources")
    call("get", "/v1/sources/{name}", name="shop")
    call("delete", "/v1/sources/{name}", name="shop")
    # `read_everything` asks for each object named "default".
    call("put", "/v1/sources/{name}", {"identity": {"slot": "d"}, "reason": "the source is new"}, name="default")
    call("get", "/v1/trace", query={"id": 1})
    # Hits, misses, errors and a failed login give the routes that report them something to return.
    with Client(GATEWAY_PORT) as client:
        for number in range(1000):
            client.pipeline([("SET", f"s:{number}", "x"), ("GET", "s:1"), ("GET", "m"), ("INCR", "s:1")], check=False)
        client.call("AUTH", "unknown", "wrong", check=False)
    call("post", "/v1/invalidate", {"keys": ["s:2"]})
    call("post", "/v1/invalidate/change", {"after": {"id": 3}}, {"key": "s:{after.id}"})


def access():
    call("post", "/v1/users", {"users": {"app": ["on", ">secret", "~s:*", "+get"]}})
    call("post", "/v1/users/{name}/can", {"command": ["set", "a", "b"]}, name="app")
    token = call("post", "/v1/tokens", {"name": "test", "user": "app"})
    read_everything()
    call("delete", "/v1/tokens/{id}", id=token["id"])
    call("delete", "/v1/users/{name}", name="app")
    finish(start("secure"))
    call("post", "/v1/certificates/rotate")
    call("post", "/v1/join-tokens", {"lastsMs": 60000, "uses": 1})
    call("get", "/v1/join-tokens")
    call("post", "/v1/reload")


def operations():
    finish(call("post", "/v1/snapshots", {"to": os.path.abspath("snapshots")})["id"])
    [snapshot] = call("get", "/v1/snapshots")["items"]
    call("get", "/v1/snapshots/file", query={"path": f"{snapshot['folder']}/manifest.json", "offset": 0})

    pace = {"rateBytes": 1 << 20, "movesAtOnce": 1, "guardP99Us": 0}
    drain = start("drain", ["n4"], pace=pace)
    call("post", "/v1/operations/{id}/{verb}", id=drain, verb="pause")
    read_everything()
    call("put", "/v1/operations/{id}/pace", {**pace, "rateBytes": 1 << 30}, id=drain)
    call("post", "/v1/operations/{id}/{verb}", id=drain, verb="resume")
    finish(drain)
    call("post", "/v1/nodes/{name}/undrain", name="n4")
    call("put", "/v1/nodes/{name}/maintenance", {"untilUnixMs": 0}, name="n2")
    call("post", "/v1/nodes/{name}/failover", name="n2")
    call("post", "/v1/nodes/{name}/discard-files", name="n2")
    nodes = [{"peers": f"127.0.0.1:{7402 + 10 * n}", "name": f"n{n + 1}"} for n in range(4)]
    call("post", "/v1/cluster/init", {"spec": {"name": "local", "partitions": 16, "failure-timeout-ms": 3000, "nodes": nodes}})


def failures(cluster):
    def has_failed_node():
        return any(node["state"] == "down" for node in call("get", "/v1/cluster")["nodes"])

    def has_lost_quorum():
        return not call("get", "/v1/cluster")["quorum"] and not requests.get(f"{BASE}/readyz", timeout=30).ok

    call("get", "/v1/events", query={"after": "x"}, status=400)
    call("get", "/v1/users/{name}", name="%ff", status=400)
    call("get", "/v1/cluster", headers={"Origin": "null"}, status=403)
    call("get", "/v1/users/{name}", name="unknown", status=404)

    kill(cluster, "n4")
    wait_until(has_failed_node, "n4 to be reported as down", TIMEOUT_SECONDS, interval=POLL_INTERVAL_SECONDS)
    read_everything()
    call("delete", "/v1/nodes/{name}", name="n4")

    kill(cluster, "n3")
    kill(cluster, "n2")
    wait_until(has_lost_quorum, "the loss of the quorum", TIMEOUT_SECONDS, interval=POLL_INTERVAL_SECONDS)
    call("get", "/readyz", status=503)
    call("post", "/v1/cluster/recover")


def load_description():
    """Fetches and validates the description, and makes its schemas reject the fields that they do not list."""
    API.update(requests.get(f"{BASE}/v1/openapi.json", timeout=30).json())
    openapi_spec_validator.validate(API)

    for schema in API["components"]["schemas"].values():
        if "properties" in schema:
            schema["additionalProperties"] = False


def main(dcache, *flags):
    with LocalCluster(dcache, 4, *flags) as cluster:
        load_description()
        configuration_and_keys()
        access()
        operations()
        failures(cluster)

    assert succeeded == routes(), f"not called: {routes() - succeeded}"
    print(f"the responses of all {len(succeeded)} routes match the description")


if __name__ == "__main__":
    main(*sys.argv[1:])
