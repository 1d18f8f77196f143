"""A Kubernetes cluster for tests: the real etcd, API server and controllers, with a simulated scheduler, kubelet and DNS.

Services are not proxied, and network policies and liveness probes have no effect.
"""

import base64
import contextlib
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

from containers import PACKAGE, USER, Container, publish, run, volume, wait_until

SERVER = "https://127.0.0.1:6443"
TOKEN = "test"
CHART = PACKAGE / "chart"


def api(path, method="GET", body=None):
    url = SERVER + (path if path.startswith("/") else f"/api/v1/namespaces/default/{path}")
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
    with urllib.request.urlopen(request, context=ssl.create_default_context(cafile="api.crt"), timeout=60) as response:
        return json.load(response)


def certificate(name, alternative_names):
    run("openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt",
        "-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={alternative_names}")


def daemon(*command):
    with open(f"{command[0]}.log", "w") as log:
        subprocess.Popen(command, stdout=log, stderr=log)


def start_api_server():
    def is_up():
        with contextlib.suppress(OSError):
            return api("services/kubernetes")

    certificate("api", "IP:127.0.0.1")
    pathlib.Path("tokens").write_text(f"{TOKEN},test,test,system:masters\n")
    daemon("etcd", "--unsafe-no-fsync")
    daemon("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--advertise-address=10.9.0.1", "--token-auth-file=tokens",
           "--tls-cert-file=api.crt", "--tls-private-key-file=api.key", "--service-account-issuer=test",
           "--service-account-key-file=api.key", "--service-account-signing-key-file=api.key",
           "--service-cluster-ip-range=10.8.0.0/16", "--feature-gates=PodTopologyLabelsAdmission=true")
    for words in [f"set-cluster test --server={SERVER} --certificate-authority=api.crt", f"set-credentials test --token={TOKEN}",
                  "set-context test --cluster=test --user=test", "use-context test"]:
        run("kubectl", "config", *words.split())
    wait_until("the API server", is_up)
    run("kubectl", "label", "namespace", "default", *(f"pod-security.kubernetes.io/{mode}=restricted" for mode in ["enforce", "warn"]))


def start_cluster():
    """Returns the list of all pods that have been started, which grows in the background."""
    def abort(failure):
        traceback.print_exception(failure.exc_value)
        os._exit(1)

    threading.excepthook = abort
    start_api_server()
    daemon("kube-controller-manager", "--kubeconfig=.kube/config", "--leader-elect=false", "--secure-port=0",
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
            if process.poll() is None:
                if self.probe() != self.is_ready:
                    self.report("Running", not self.is_ready)
            elif self.spec["restartPolicy"] == "Always":
                print(f"{self.name} exited with {process.returncode} and is restarted")
                process = self.container.start(self.words)
            else:
                break
        self.is_ready = False
        if process.poll() is None:
            self.stop(process)
        self.host_names = None
        self.container.remove()
        self.report("Failed" if process.returncode else "Succeeded", False)
        # The API server deletes a finished pod at once, unless its grace period has already begun.
        if self.deleted.is_set():
            self.update("", "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def stop(self, process):
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        if "lifecycle" in self.definition:
            self.container.exec(*self.definition["lifecycle"]["preStop"]["exec"]["command"])
        os.killpg(process.pid, signal.SIGTERM)
        try:
            process.wait(deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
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
