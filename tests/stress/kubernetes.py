"""The manifests of examples/kubernetes on a real API server and Job controller, started here.

    python tests/stress/kubernetes.py [CASE ...]     # as root; `make sites` installs the programs

There is no kubelet: this script reports the pods' states, and runs their commands. The cases:

    policies   The manifests pass strict validation. The coordinator outlasts 1000 restarts, which
               fail a Job with the default limit. An evicted pod of a site is replaced without
               counting as a failure, and a refused one is not replaced.
    training   The pods' commands train in network namespaces, as two sites with a syncer each. A
               pod of the site of two nodes is evicted; the site returns, and all Jobs complete.
    preset     The same with the default method, whose syncer is in the coordinator's pod.
"""

import argparse
import base64
import json
import os
import secrets
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from harnesses.scheduler_nodes import (
    EXAMPLES,
    Nodes,
    background,
    call,
    isolate,
    named_nodes,
    require,
    require_one_model,
    run_cases,
    trains,
    wait_until,
)

MANIFESTS = EXAMPLES / "kubernetes"
METHODS = {
    "training": "decoupled_diloco:inner_steps=4,outer=auto,syncers=2,syncers_divide=learners",
    "preset": "recommended:inner_steps=4",
}
HOSTS = ("coordinator", "site-0-0.site-0", "site-0-1.site-0", "site-1-0.site-1")
API_SERVER = """
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=. --token-auth-file=tokens
--bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
--service-account-key-file=key.pem --service-account-signing-key-file=key.pem
--service-account-issuer=check --disable-admission-plugins=ServiceAccount
"""
CONTROLLER = "kube-controller-manager --controllers=job --leader-elect=false --secure-port=0"

Pod = dict[str, Any]


def kubectl(words: str, *more: str | Path) -> str:
    return call("kubectl", "--cache-dir=/run/kubectl", *words.split(), *more)


def start_kubernetes() -> None:
    token = secrets.token_hex()
    Path("tokens").write_text(f"{token},check,check,system:masters\n")
    call("openssl", "genrsa", "-out", "key.pem")
    background("etcd", "etcd", "--data-dir=/run/etcd")
    background("apiserver", *API_SERVER.split())
    os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())
    server = "--server=https://127.0.0.1:6443 --certificate-authority=apiserver.crt"
    kubectl(f"config set-cluster check {server}")
    kubectl(f"config set-credentials check --token={token}")
    kubectl("config set-context check --cluster=check --user=check")
    kubectl("config use-context check")
    ready = partial(background, "ready", "kubectl", "get", "--raw=/readyz")
    wait_until(lambda: ready().wait() == 0, f"{call('kube-apiserver', '--version')} is up")
    background("controller", *CONTROLLER.split(), "--kubeconfig=kubeconfig")


def enter_namespace(name: str) -> None:
    kubectl(f"create namespace {name}")
    kubectl(f"config set-context --current --namespace={name}")


def apply(manifest: str, changes: dict[str, str]) -> None:
    """Apply a shipped manifest with some of its text replaced."""
    text = (MANIFESTS / manifest).read_text()
    for old, new in changes.items():
        assert old in text, old
        text = text.replace(old, new)
    Path(manifest).write_text(text)
    kubectl("apply -f", manifest)


def new_pods(job: str, count: int) -> list[Pod]:
    """Wait for this number of pending pods of a Job, and return them."""
    query = f"get pods -o json -l job-name={job} --field-selector status.phase=Pending"
    wait_until(lambda: len(json.loads(kubectl(query))["items"]) == count, f"{job} has its pods")
    return json.loads(kubectl(query))["items"]


def report(pod: Pod, code: int | None = None, restarts: int = 0, is_evicted: bool = False) -> None:
    """Report that a pod runs, or has ended with this exit code."""
    container = {
        "name": pod["spec"]["containers"][0]["name"],
        "restartCount": restarts,
        "state": {"running": {}} if code is None else {"terminated": {"exitCode": code}},
    }
    status = {
        "phase": {None: "Running", 0: "Succeeded"}.get(code, "Failed"),
        "containerStatuses": [container],
        "conditions": [{"type": "DisruptionTarget", "status": str(is_evicted)}],
    }
    patch = json.dumps({"status": status})
    kubectl(f"patch pod {pod['metadata']['name']} --subresource=status --type=merge -p", patch)


def status_of(job: str, field: str = "conditions[*].reason") -> str:
    return kubectl(f"get job {job} -o jsonpath={{.status.{field}}}")


def policies() -> None:
    enter_namespace("policies")
    accepted = kubectl("apply --validate=strict --warnings-as-errors -f", MANIFESTS)
    require(accepted, f"the API server accepts {len(accepted.splitlines())} objects")
    apply("coordinator.yaml", {"coordinator": "control", "backoffLimit": "# backoffLimit"})
    for job in ("coordinator", "control"):
        report(new_pods(job, 1)[0], restarts=1000)
    wait_until(lambda: "BackoffLimitExceeded" in status_of("control"), "the control is given up")
    evicted, other = new_pods("site-0", 2)
    report(other)
    report(evicted, 130, is_evicted=True)
    (replacement,) = new_pods("site-0", 1)
    require(not status_of("site-0", "failed"), "an eviction does not count as a failure")
    report(replacement, 2)
    wait_until(lambda: "PodFailurePolicy" in status_of("site-0"), "a refused site is given up")
    require(not status_of("coordinator"), "the coordinator is not")


def volume_folder(volume: dict[str, Any]) -> Path:
    """Return a folder that stands for a pod's volume, with the files of its Secret."""
    secret = volume.get("secret", {}).get("secretName", "")
    claim = volume.get("persistentVolumeClaim", {}).get("claimName", "")
    folder = Path(f"{volume['name']}-{secret}{claim}").resolve()
    if not folder.exists():
        folder.mkdir()
        files = json.loads(kubectl(f"get secret {secret} -o json"))["data"] if secret else {}
        for name, content in files.items():
            (folder / name).write_bytes(base64.b64decode(content))
            (folder / name).chmod(0o440)  # as with `fsGroup`
    return folder


def run_pod(nodes: Nodes, pod: Pod) -> tuple[Pod, subprocess.Popen[bytes]]:
    """Start a pod's command on the host of its name."""
    (container,) = pod["spec"]["containers"]
    index = pod["metadata"]["labels"].get("batch.kubernetes.io/job-completion-index", "")
    folders = {volume["name"]: volume_folder(volume) for volume in pod["spec"]["volumes"]}
    words = " ".join(container["command"] + container.get("args", []))
    for mount in container["volumeMounts"]:
        words = words.replace(f" {mount['mountPath']}", f" {folders[mount['name']]}")
    words = words.replace("$(JOB_COMPLETION_INDEX)", index)
    host = pod["spec"].get("hostname", "coordinator")
    report(pod)
    return pod, background(host, *nodes.on(host), *words.split())


def training(nodes: Nodes, name: str, method: str) -> None:
    enter_namespace(name)
    run = f"--method {method} --workers 2 --rounds 150 --coordinator coordinator:7700"
    call("gossamer", "prepare", *run.split(), "--out", "files")
    sizes = {"coordinator": 1, "site-1": 1, "site-0": 2}
    for job in sizes:
        kubectl(f"create secret generic {job} --from-file=files/{job}.json")
    one_rank = {"per-node=8": "per-node=1"}
    one_node = {f"{key}2": f"{key}1" for key in ("completions: ", "parallelism: ", "nnodes=")}
    apply("coordinator.yaml", {})
    apply("site.yaml", one_rank)
    apply("site.yaml", {**one_rank, **one_node, "site-0": "site-1"})
    running = [run_pod(nodes, pod) for job, size in sizes.items() for pod in new_pods(job, size)]
    wait_until(lambda: trains(0) and trains(1), "both sites train")

    pod, process = running.pop()
    process.terminate()
    report(pod, process.wait(pod["spec"]["terminationGracePeriodSeconds"]), is_evicted=True)
    saved = list(Path("state-site-0").glob("**/worker-000/**/round-*/state.json"))
    require(saved, "site 0 has saved at the eviction of its second pod")

    def tend_pods() -> None:
        for pod, process in running[:]:
            if (code := process.poll()) is not None:
                running.remove((pod, process))
                report(pod, code)
        pending = json.loads(kubectl("get pods -o json --field-selector status.phase=Pending"))
        running.extend(run_pod(nodes, pod) for pod in pending["items"])

    wait_until(lambda: tend_pods() or trains(0, 1), "site 0 trains again")
    Path("hurry").touch()
    wait_until(lambda: tend_pods() or all(map(status_of, sizes)), "all Jobs have ended")
    require(all("CompletionsReached" in status_of(job) for job in sizes), "they are complete")
    require_one_model()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("cases", nargs="*", metavar="CASE")
    chosen = parser.parse_args().cases
    isolate("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
    with named_nodes(HOSTS) as nodes:
        start_kubernetes()
        runs = {name: partial(training, nodes, name, method) for name, method in METHODS.items()}
        run_cases({"policies": policies, **runs}, chosen)


if __name__ == "__main__":
    main()
