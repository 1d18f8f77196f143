"""A Kubernetes cluster for tests: the real etcd, API server and controllers, with a simulated scheduler, kubelet and DNS.

Services are not proxied, and network policies and liveness probes have no effect.
"""

import base64
import json
import os
import pathlib
import re
import signal
import ssl
import subprocess
import threading
import time
import traceback
import urllib.request

from containers import PACKAGE, USER, Container, Daemon, publish, run, save_logs, volume
from dcache_support import Certificate, wait_until

SERVER = "https://127.0.0.1:6443"
TOKEN = "test"
CHART = PACKAGE / "chart"
WAIT_TIMEOUT_SECONDS = 300


def api(path, method="GET", body=None):
    url = SERVER + (path if path.startswith("/") else f"/api/v1/namespaces/default/{path}")
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
    with urllib.request.urlopen(request, context=ssl.create_default_context(cafile="api/ca.crt"), timeout=60) as response:
        return json.load(response)


def start_daemon(*command):
    return Daemon(command[0], command)


def start_api_server():
    directory = pathlib.Path("api")
    directory.mkdir()
    # The key also signs service account tokens, and the API server cannot read an EC key in PKCS #8 for that.
    certificate = Certificate.create(directory, key_type="rsa:2048")
    pathlib.Path("tokens").write_text(f"{TOKEN},test,test,system:masters\n")

    start_daemon("etcd", "--unsafe-no-fsync")
    server = start_daemon(
        "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--advertise-address=10.9.0.1", "--token-auth-file=tokens",
        f"--tls-cert-file={certificate.path}", f"--tls-private-key-file={certificate.key}", "--service-account-issuer=test",
        f"--service-account-key-file={certificate.key}", f"--service-account-signing-key-file={certificate.key}",
        "--service-cluster-ip-range=10.8.0.0/16", "--feature-gates=PodTopologyLabelsAdmission=true",
    )
    for words in [f"set-cluster test --server={SERVER} --certificate-authority={certificate.ca}", f"set-credentials test --token={TOKEN}",
                  "set-context test --cluster=test --user=test", "use-context test"]:
        run("kubectl", "config", *words.split())

    def is_up():
        server.check_running()
        return api("services/kubernetes")

    wait_until(is_up, "the API server", WAIT_TIMEOUT_SECONDS, ignoring=(OSError,), interval=0.2)
    run("kubectl", "label", "namespace", "default", *(f"pod-security.kubernetes.io/{mode}=restricted" for mode in ["enforce", "warn"]))


def start_cluster():
    """Returns the list of all pods that have been started, which grows in the background."""
    def abort(failure):
        traceback.print_exception(failure.exc_value)
        save_logs()
        os._exit(1)

    threading.excepthook = abort
    start_api_server()
    start_daemon("kube-controller-manager", "--kubeconfig=.kube/config", "--leader-elect=false", "--secure-port=0",
                 "--controllers=statefulset,job,serviceaccount,garbagecollector,disruption")
    for zone in "abc":
        api("/api/v1/nodes", "POST", {"metadata": {"name": zone, "labels": {"topology.kubernetes.io/zone": zone}}})
    pods = []
    threading.Thread(target=kubelet, args=[pods], daemon=True).start()
    return pods


def kubelet(pods):
    while True:
        for item in api("pods")["items"]:
            metadata = item["metadata"]
            known = next((pod for pod in pods if pod.uid == metadata["uid"]), None)
            if "nodeName" not in item["spec"]:
                zone = "abc"[int(metadata["labels"].get("apps.kubernetes.io/pod-index", 0)) % 3]
                binding = {"metadata": {"name": metadata["name"]}, "target": {"kind": "Node", "name": zone}}
                api(f"pods/{metadata['name']}/binding", "POST", binding)
            elif not known:
                pods.append(Pod(item))
            elif "deletionTimestamp" in metadata:
                known.deleted.set()
        publish({"10.9.0.1": ["kubernetes.default.svc"], **{pod.address: pod.host_names for pod in pods if pod.host_names}})
        for pod in pods:
            if not pod.ident:
                pod.start()
        time.sleep(0.3)


def mount(uid, spec):
    """Returns the directory of a pod's volume, filled from its Secrets or ConfigMap."""
    path = volume(spec.get("persistentVolumeClaim", {}).get("claimName") or f"{uid}-{spec['name']}")
    for source in spec.get("projected", {}).get("sources", [spec]):
        for kind in {"secret", "configMap"} & source.keys():
            reference = source[kind]
            name = reference.get("secretName") or reference["name"]
            found = api(f"{kind.lower()}s?fieldSelector=metadata.name={name}")["items"]
            if not found and reference.get("optional"):
                continue
            data = found[0]["data"]
            for item in reference.get("items") or [{"key": key, "path": key} for key in data]:
                file, value = path / item["path"], data[item["key"]]
                file.write_bytes(base64.b64decode(value) if kind == "secret" else value.encode())
                file.chmod(reference.get("defaultMode", 0o644))
                os.chown(file, 0, USER)
    return path


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda found: env.get(found[1], found[0]), text)


class Pod(threading.Thread):
    """Runs a pod's container and reports its status, until the pod is deleted."""

    def __init__(self, item):
        metadata, self.spec = item["metadata"], item["spec"]
        super().__init__(name=metadata["name"], daemon=True)
        self.uid, self.deleted = metadata["uid"], threading.Event()
        self.is_ready = self.was_killed = False
        [self.definition] = self.spec["containers"]
        fields = {f"metadata.labels['{name}']": value for name, value in metadata["labels"].items()}
        fields |= {"metadata.name": self.name, "metadata.namespace": metadata["namespace"]}
        env = {}
        for variable in self.definition["env"]:
            source = variable.get("valueFrom")
            env[variable["name"]] = fields.get(source["fieldRef"]["fieldPath"], "") if source else expand(variable["value"], env)
        volumes = {spec["name"]: mount(self.uid, spec) for spec in self.spec["volumes"]}
        self.container = Container(self.name, env, {at["mountPath"]: volumes[at["name"]] for at in self.definition["volumeMounts"]})
        self.address = self.container.address
        self.words = [expand(word, env) for word in self.definition.get("command", ["dcache", "node", "start"])]
        domain = self.spec.get("subdomain")
        self.host_names = domain and [f"{self.name}.{domain}.default.svc", f"{self.name}.{domain}", domain]

    def run(self):
        process = self.container.start(self.words)
        self.report("Running", False)
        while not self.deleted.wait(0.5):
            if process.is_running():
                if self.probe() != self.is_ready:
                    self.report("Running", not self.is_ready)
            elif self.spec["restartPolicy"] == "Always":
                print(f"{self.name} exited with {process.wait()} and is restarted")
                process.start()
            else:
                break
        self.is_ready = False
        if process.is_running():
            self.stop(process)
        self.host_names = None
        self.container.remove()
        self.report("Failed" if process.wait() else "Succeeded", False)
        # The API server deletes a finished pod at once, unless its grace period has already begun.
        if self.deleted.is_set():
            self.update("", "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def stop(self, process):
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        if "lifecycle" in self.definition:
            self.container.exec(*self.definition["lifecycle"]["preStop"]["exec"]["command"])
        try:
            process.stop(signal.SIGTERM, deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            process.kill()
        self.was_killed = process.wait() != 0

    def probe(self):
        if "readinessProbe" not in self.definition:
            return False
        probe = self.definition["readinessProbe"]
        [port] = [port["containerPort"] for port in self.definition["ports"] if port["name"] == probe["httpGet"]["port"]]
        try:
            with urllib.request.urlopen(f"http://{self.address}:{port}{probe['httpGet']['path']}", timeout=probe["timeoutSeconds"]):
                return True
        except OSError:
            return False

    def report(self, phase, is_ready):
        self.is_ready = is_ready
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime())}
        self.update("/status", "PATCH", {"status": {"phase": phase, "conditions": [ready]}})

    def update(self, subresource, method, body):
        try:
            api(f"pods/{self.name}{subresource}", method, body)
        except urllib.error.HTTPError as error:
            # A controller has already deleted or replaced the pod.
            if error.code not in (404, 409):
                raise
