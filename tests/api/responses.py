"""Calls every route of a local four-node cluster, and validates each request and response against the served description.

Fails if a route never succeeds, or if a response has a field that is not described.
"""

import os
import pathlib
import signal
import socket
import time

import jsonschema
import openapi_spec_validator
import requests

BASE = "http://127.0.0.1:7401"
API = requests.get(f"{BASE}/v1/openapi.json", timeout=30).json()
ROUTES = {(method, path) for path, methods in API["paths"].items() for method in methods}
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
    response = requests.request(method, BASE + path.format(**names), json=body, params=query, headers=headers, timeout=90)
    assert response.status_code == status, (method, path, response.status_code, response.text)
    media_type = response.headers["content-type"].split(";")[0]
    value = response.json() if media_type == "application/json" else response.text
    validate(value, operation["responses"][str(status)], media_type)
    if status == 200:
        succeeded.add((method, path))
    return value


def wait_until(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)


def start(kind, nodes=(), **fields):
    plan = call("post", "/v1/plan", {"kind": kind, "nodes": list(nodes)})
    plan = {name: value for name, value in plan.items() if name not in ("apiVersion", "kind", "warnings")}
    return call("post", "/v1/operations", {"plan": plan, **fields})["id"]


def finish(operation):
    wait_until(lambda: call("get", "/v1/operations/{id}", query={"moves": "true"}, id=operation)["state"] == "done")


def kill(name):
    """Kills a node. The PID namespace contains only this test's processes."""
    [process] = [path for path in pathlib.Path("/proc").glob("[0-9]*/cmdline") if name in path.read_text().split("\0")]
    os.kill(int(process.parent.name), signal.SIGKILL)


def read_everything():
    queries = {"/v1/locate": {"key": "s:1"}, "/v1/trace": {"id": 1}}
    for method, path in sorted(ROUTES):
        if method == "get" and "{id}" not in path:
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
    with socket.create_connection(("127.0.0.1", 6379)) as client:
        client.sendall(b"".join(b"SET s:%d x\r\nGET s:1\r\nGET m\r\nINCR s:1\r\n" % n for n in range(1000)))
        client.sendall(b"AUTH unknown wrong\r\nQUIT\r\n")
        client.makefile("rb").read()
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


def failures():
    call("get", "/v1/events", query={"after": "x"}, status=400)
    call("get", "/v1/users/{name}", name="%ff", status=400)
    call("get", "/v1/cluster", headers={"Origin": "null"}, status=403)
    call("get", "/v1/users/{name}", name="unknown", status=404)
    kill("n4")
    wait_until(lambda: any(node["state"] == "down" for node in call("get", "/v1/cluster")["nodes"]))
    read_everything()
    call("delete", "/v1/nodes/{name}", name="n4")
    kill("n3")
    kill("n2")
    wait_until(lambda: not call("get", "/v1/cluster")["quorum"] and not requests.get(f"{BASE}/readyz", timeout=30).ok)
    call("get", "/readyz", status=503)
    call("post", "/v1/cluster/recover")


def main():
    openapi_spec_validator.validate(API)
    for schema in API["components"]["schemas"].values():
        if "properties" in schema:
            schema["additionalProperties"] = False
    configuration_and_keys()
    access()
    operations()
    failures()
    assert succeeded == ROUTES, f"not called: {ROUTES - succeeded}"
    print(f"the responses of all {len(ROUTES)} routes match the description")


if __name__ == "__main__":
    main()
