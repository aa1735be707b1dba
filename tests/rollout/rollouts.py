"""Rolls out the chart and the plain manifests under load, with Kubernetes' own controllers: `make rollout`.

Arguments name scenarios. METROLITH_DEPLOY names another copy of deploy/. A failed run keeps its logs.
"""

import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from control_plane import ControlPlane
from machine import ROOT, check, host
from media import TOOLS
from page import Failure
from pods import BINARY, NAMES, Pods

DEPLOY = Path(os.environ.get("METROLITH_DEPLOY", ROOT / "deploy"))
CHART, RELEASED_CHART = str(DEPLOY / "helm/metrolith"), "tests/golden/chart_1.tgz"
KUBECTL = shutil.which("kubectl", path=f"{TOOLS}/kubectl/bin:{os.environ['PATH']}") or "kubectl"
CONTROLLERS = "statefulset,garbagecollector,namespace,serviceaccount,serviceaccount-token,clusterrole-aggregation"
RESTART = "rollout restart statefulset/metrolith"
STORAGE_CLASS = {
    "metadata": {"name": "growing", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "rollout.test/directories",
    "allowVolumeExpansion": True,
}
EXPIRY = r"^metrolith_grpc_certificate_expiry_timestamp_seconds (.*)"
RULES = {"groups": [{"name": "added", "rules": [{"record": "one", "expr": "vector(1)"}]}]}


def until(claim: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 240
    while not holds():
        if time.monotonic() > deadline:
            raise Failure(f"waited in vain until {claim}")
        time.sleep(0.5)
    print(f"        {claim}", flush=True)


def refusal(action: Callable[[], object]) -> str:
    try:
        action()
    except Failure as failure:
        return str(failure)
    return ""


def manual(heading: str) -> str:
    """The first block of commands below a heading of the guide to Kubernetes."""
    section = (DEPLOY.parent / "docs/guides/kubernetes.md").read_text().split(f"### {heading}\n")[1]
    return section.split("```sh\n")[1].split("```")[0]


class Site:
    """A namespace with one release."""

    def __init__(self, cluster: ControlPlane, namespace: str) -> None:
        self.cluster, self.namespace = cluster, namespace
        self.login = [f"--kubeconfig={cluster.directory}/kubeconfig", f"--namespace={namespace}"]
        self.kubectl(f"create namespace {namespace}")
        self.pods = Pods(cluster, namespace)

    def kubectl(self, words: str) -> str:
        return host(KUBECTL, *self.login, f"--cache-dir={self.cluster.directory}/cache", *words.split())

    def helm(self, words: str) -> str:
        return host(TOOLS / "helm/bin/helm", *self.login, *words.split())

    def upgrade(self, flags: str) -> None:
        self.helm(f"upgrade metrolith {CHART} --reuse-values {flags}")

    def apply_rendered(self, flags: str) -> None:
        """As Argo CD does, which renders without a cluster."""
        self.kubectl(f"apply -f {self.save('all.yaml', self.helm(f'template metrolith {CHART} {flags}'))}")

    def shell(self, commands: str) -> None:
        """Runs commands as printed. No kubelet serves `kubectl exec metrolith-0`, so its command runs here."""
        prelude = f"""export KUBECONFIG={self.cluster.directory}/kubeconfig KUBECACHEDIR={self.cluster.directory}/cache
            export PATH={Path(KUBECTL).parent}:{TOOLS}/helm/bin:$PATH
            export METROLITH_URL=http://127.0.0.1:{self.pods.pods["metrolith-0"].http}
            kubectl() {{
              if [ "${{*:3:4}}" = "exec metrolith-0 -- metrolith" ]; then {BINARY} "${{@:7}}"; else command kubectl "$@"; fi
            }}
            """
        host("timeout", "600", "bash", "-eo", "pipefail", "-c", prelude + commands)

    def members(self) -> dict[str, int]:
        """The number of replicas on each node of the cluster."""
        nodes = json.loads(self.pods.answers("/api/v1/cluster")[0])["data"]["nodes"]
        return {node["name"]: node["replicas"] for node in nodes}

    def save(self, name: str, text: str) -> Path:
        path = self.cluster.directory / self.namespace / name
        path.write_text(text)
        return path

    def state(self) -> Any:
        return self.cluster.api(f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/metrolith")

    def is_settled(self) -> bool:
        state = self.state()
        counts = [state["status"].get(count) for count in ("updatedReplicas", "availableReplicas")]
        is_seen = state["status"].get("observedGeneration") == state["metadata"]["generation"]
        return is_seen and counts == [state["spec"]["replicas"]] * 2

    def begin_load(self) -> None:
        until("three pods are available", self.is_settled)
        self.pods.is_writing = True

    def end_load(self) -> None:
        with self.pods.write_lock:
            self.pods.is_writing = False
        check(f"{self.pods.acknowledged} writes succeed, and none fails", self.pods.failed, 0)
        check("all of them are stored", self.pods.stored(), self.pods.acknowledged)

    def crash(self, name: str) -> None:
        self.pods.crash(name)
        is_down = "--for=condition=Ready=false --timeout=60s"
        self.kubectl(f"wait pod/{name} {is_down}")
        until(f"{name} is down", lambda: self.state()["status"].get("readyReplicas", 0) < 3)

    def refusals(self) -> int:
        events = self.cluster.api(f"{self.pods.core}/events?fieldSelector=reason=FailedDelete")["items"]
        return sum(event["count"] for event in events if "could cost the majority" in event["message"])

    def expect_wait(self, change: str, action: Callable[[], object]) -> None:
        deleted = list(self.pods.deleted)
        action()
        time.sleep(5)
        check(f"{change} stops no pod", self.pods.deleted, deleted)

    def expect_rollout(self, order: list[int]) -> None:
        until("the rollout ends", self.is_settled)
        check("it has replaced each pod once", self.pods.deleted, [NAMES[number] for number in order])
        self.pods.deleted.clear()

    def expect_no_rollout(self) -> None:
        until("all pods are up to date", self.is_settled)
        check("none has restarted", self.pods.deleted, [])


def upgrade(site: Site) -> None:
    site.helm(f"install metrolith {RELEASED_CHART}")
    site.begin_load()
    site.crash("metrolith-0")
    reason = refusal(lambda: site.upgrade(""))
    check("with a pod down, the upgrade that brings the guard is refused", "only 2 of 3 pods are ready" in reason)
    site.expect_wait("a manual rollout", lambda: site.upgrade("--set=rollout.manual=true"))
    check("nor can a person", "could cost the majority" in refusal(lambda: site.kubectl("delete pod metrolith-1")))
    site.expect_wait("the return to automatic ones", lambda: site.upgrade("--set=rollout.manual=false"))
    site.kubectl("delete pod metrolith-0")
    site.expect_rollout([0, 2, 1])
    site.end_load()


def chart(site: Site) -> None:
    site.helm(f"install metrolith {CHART}")
    site.begin_load()
    site.upgrade("--set=config.enable_admin_api=true")
    site.expect_rollout([2, 1, 0])
    site.crash("metrolith-1")
    site.expect_wait("a new image", lambda: site.upgrade("--set=image.tag=fixed"))
    until("an event gives the reason", site.refusals)
    site.kubectl("delete pod metrolith-1")
    check("the deleted pod gets the fix", site.kubectl("get pod metrolith-1 -o json").count(':fixed"'), 1)
    site.expect_rollout([1, 2, 0])
    site.end_load()
    site.upgrade("--set=replicas=0")
    until("all pods stop", lambda: not site.kubectl("get pods -o name"))
    site.upgrade("--set=replicas=3")
    until("a cold start succeeds", lambda: len(site.pods.served()) == 3)
    check("it keeps the samples", site.pods.stored(), site.pods.acknowledged)
    site.helm("uninstall metrolith")
    until("the pods go with the release", lambda: not site.kubectl("get pods -o name"))
    site.helm(f"install metrolith {CHART} --set=replicas=0")


def rendered(site: Site) -> None:
    site.apply_rendered("")
    site.begin_load()
    site.pods.unreported.add("metrolith-2")
    site.apply_rendered("--set=image.tag=next")
    first = site.pods.pods["metrolith-2"]
    until("the first pod is back", lambda: site.pods.deleted and first.is_served)
    site.crash("metrolith-0")
    site.pods.unreported.clear()
    until("the second pod's turn comes", lambda: site.state()["status"]["availableReplicas"] == 2)
    time.sleep(5)
    check("a crash in the middle of a rollout halts it", site.pods.deleted, ["metrolith-2"])
    site.pods.broken.clear()
    site.expect_rollout([2, 1, 0])
    reason = refusal(lambda: site.apply_rendered("--set=image.tag=next,replicas=1"))
    check("fewer replicas are refused", "metrolith cluster drain" in reason)
    larger = "--set=image.tag=next,storage.size=0.1Ti,config.limits.retention=500d"
    check("a larger volume is refused by its name", "storage.size" in refusal(lambda: site.apply_rendered(larger)))
    check("the settings have not changed", "500d" in site.kubectl("get configmap metrolith -o yaml"), False)
    site.kubectl("delete statefulset metrolith --cascade=orphan")
    until("it is accepted without the StatefulSet", lambda: not refusal(lambda: site.apply_rendered(larger)))
    site.expect_no_rollout()
    site.end_load()


def resize(site: Site) -> None:
    def grow() -> None:
        site.shell(manual("Grow the cluster"))
        until("five nodes share the replicas", lambda: len(nodes := site.members()) == 5 and all(nodes.values()))
        site.expect_no_rollout()

    def expect_three() -> None:
        until("two pods go", lambda: len(site.kubectl("get pods -o name").split()) == 3)
        check("no other pod has stopped", sorted(site.pods.deleted), NAMES[3:])
        check("three nodes hold all replicas", site.members(), dict.fromkeys(NAMES[:3], 3))
        site.pods.deleted.clear()

    def steps_of(flags: str) -> str:
        """The commands that Helm's refusal prints."""
        reason = refusal(lambda: site.upgrade(flags))
        check(f"{flags} is refused with steps", "Then upgrade again" in reason)
        return "\n".join(re.findall(r"^  (kubectl .*)", reason, re.MULTILINE))

    def capacities() -> list[str]:
        return site.kubectl("get pvc -o jsonpath={.items[*].status.capacity.storage}").split()

    site.helm(f"install metrolith {CHART} --set=config.enable_admin_api=true")
    site.begin_load()
    grow()
    for count in (1, 4):
        reason = refusal(partial(site.kubectl, f"scale statefulset metrolith --replicas={count}"))
        check(f"kubectl scale to {count} is refused", "metrolith cluster drain" in reason)
    site.kubectl("scale statefulset metrolith --replicas=5")
    site.shell(manual("Remove nodes"))
    expect_three()
    site.shell(manual("Enlarge the volumes"))
    until("the volumes grow", lambda: capacities() == ["100Gi"] * 5)
    site.expect_no_rollout()

    print("    again, on the volumes of the removed nodes, and with the steps that Helm prints", flush=True)
    grow()
    site.shell(steps_of("--set=replicas=3"))
    site.upgrade("--set=replicas=3,rollout.guard=false")
    expect_three()
    site.shell(steps_of("--set=storage.size=2e11"))
    site.upgrade("--set=storage.size=200G")
    until("the volumes grow", lambda: capacities() in (["200G"] * 5, ["200e9"] * 5))
    site.expect_no_rollout()
    site.end_load()


def certificate(site: Site) -> None:
    """OpenSSL stands in for cert-manager."""
    files = site.cluster.directory / site.namespace
    new_key = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"

    def issue(days: int) -> None:
        request = f"""{new_key} -subj / -days {days} -CA {files}/ca.crt -CAkey {files}/ca.key
            -addext subjectAltName=critical,DNS:metrolith.internal -addext basicConstraints=CA:FALSE
            -addext extendedKeyUsage=serverAuth,clientAuth -keyout {files}/tls.key -out {files}/tls.crt"""
        host(*request.split())
        data = {name: (files / name).read_text() for name in ("tls.crt", "tls.key", "ca.crt")}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "metrolith-tls"}, "stringData": data}
        site.kubectl(f"apply -f {site.save('secret.json', json.dumps(secret))}")

    def days_left() -> list[int]:
        expiries = re.findall(EXPIRY, "".join(site.pods.answers("/metrics")), re.MULTILINE)
        return [round((float(expiry) - time.time()) / 86400) for expiry in expiries]

    site.apply_rendered("")
    site.begin_load()
    host(*f"{new_key} -subj /CN=ca -days 3650 -keyout {files}/ca.key -out {files}/ca.crt".split())
    issue(30)
    site.apply_rendered("--set=certificate.enabled=true -s templates/configmap.yaml -s templates/statefulset.yaml")
    site.expect_rollout([2, 1, 0])
    check("all nodes use the certificate", days_left(), [30] * 3)
    issue(90)
    until("all nodes use the renewed one", lambda: days_left() == [90] * 3)
    site.expect_no_rollout()
    site.end_load()


def manifests(site: Site) -> None:
    # Deleting the guard makes the API server stop watching StatefulSets, so this scenario comes last.
    files = shutil.copytree(DEPLOY / "kubernetes", site.cluster.directory / "overlay")
    site.kubectl(f"apply -k {files}")
    site.begin_load()
    with (files / "metrolith.yaml").open("a") as settings:
        settings.write("limits: {ingestion_rate: 54321}\n")
    site.expect_wait("a new limit", lambda: site.kubectl(f"apply -k {files}"))
    until("all nodes have it", lambda: all("54321" in text for text in site.pods.answers("/config")))
    reason = refusal(lambda: site.kubectl("scale statefulset metrolith --replicas=2"))
    check("fewer replicas are refused", "metrolith cluster drain" in reason)
    site.crash("metrolith-0")
    site.expect_wait("kubectl rollout restart", lambda: site.kubectl(RESTART))
    site.kubectl("delete pod metrolith-0")
    site.expect_rollout([0, 2, 1])
    site.kubectl("delete validatingadmissionpolicybindings --all")
    time.sleep(3)
    site.kubectl(f"apply -k {files}")
    time.sleep(3)
    site.crash("metrolith-0")
    site.expect_wait("a restart under a guard that was created anew", lambda: site.kubectl(RESTART))
    site.end_load()
    site.kubectl("annotate pod metrolith-2 metrolith/unguarded=true")
    until("an exempt pod is replaced", lambda: site.pods.deleted == ["metrolith-2"])


def reload(site: Site) -> None:
    def have(path: str, text: str) -> set[bool]:
        return {text in answer for answer in site.pods.answers(path)}

    site.helm(f"install metrolith {CHART}")
    site.begin_load()
    rules = site.save("rules.json", json.dumps(RULES))
    flags = f"--set-file=rules.own={rules} --set=config.limits.ingestion_rate=54321"
    flags += " --set=config.remote_read[0].url=http://127.0.0.1:9/api/v1/read"
    site.expect_wait("a change of rules, limits and remote_read", lambda: site.upgrade(flags))
    until("all nodes have the limit", lambda: have("/config", "54321") == {True})
    logs = [site.pods.pods[name].directory / "log" for name in NAMES[:3]]
    until("all nodes have the other server", lambda: all('"setting":"remote_read"' in log.read_text() for log in logs))
    until("all nodes have the rules", lambda: have("/api/v1/rules", "added") == {True})
    site.expect_wait("their removal", lambda: site.helm(f"upgrade metrolith {CHART} --reset-values"))
    until("the rules are gone", lambda: have("/api/v1/rules", "added") == {False})
    site.end_load()


def rights(site: Site) -> None:
    def may(question: str) -> bool:
        account = f"--as=system:serviceaccount:{site.namespace}:metrolith"
        answer = refusal(lambda: site.kubectl(f"auth can-i {account} {question}"))
        if answer and "no" not in answer.splitlines():
            raise Failure(answer)
        return not answer

    site.kubectl("create rolebinding owner --clusterrole=admin --user=owner")
    site.helm(f"install metrolith {RELEASED_CHART} --set=replicas=0 --kube-as-user=owner")
    before = site.state()["spec"]
    reason = refusal(lambda: site.upgrade("--kube-as-user=owner"))
    check("the owner of a namespace cannot create the guard", "validatingadmissionpolic" in reason)
    check("that attempt changes nothing", site.state()["spec"], before)
    site.upgrade("--kube-as-user=owner --set=rollout.guard=false")
    check("by default, the nodes may not list pods", may("list pods"), False)
    site.upgrade(f"--set=scraping.enabled=true,scraping.namespaces={{{site.namespace}}}")
    check("they discover in the named namespaces only", [may("watch pods"), may("watch pods -A")], [True, False])
    site.upgrade("--set-json=scraping.namespaces=[]")
    needed = ["watch pods -A", "list endpointslices -A", "list nodes", "get nodes --subresource=metrics"]
    check("or in the whole cluster", [question for question in needed if not may(question)], [])
    harmful = ["delete pods", "list secrets", "get nodes --subresource=proxy", "patch statefulsets"]
    check("they may change nothing, and read no Secret", [question for question in harmful if may(question)], [])
    site.upgrade("--set=operator.enabled=true")
    check("unless they follow the operator's objects", may("list secrets"))


def main() -> None:
    in_order = (rights, reload, upgrade, chart, rendered, resize, certificate, manifests)
    scenarios = {scenario.__name__: scenario for scenario in in_order}
    state = Path(tempfile.mkdtemp(prefix="rollout-"))
    with ExitStack() as stack:
        cluster = ControlPlane(state / "kubernetes", stack)
        cluster.start_servers(
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none",
            f"--use-service-account-credentials --controllers={CONTROLLERS}",
        )
        until("the controllers run", lambda: cluster.api("/api/v1/namespaces/default/serviceaccounts")["items"])
        cluster.api("/apis/storage.k8s.io/v1/storageclasses", STORAGE_CLASS)
        for name in sys.argv[1:] or scenarios:
            print(name, flush=True)
            # The commands of the manual name this namespace.
            site = Site(cluster, "metrolith" if name == "resize" else name)
            with closing(site.pods):
                try:
                    scenarios[name](site)
                except Failure as failure:
                    sys.exit(f"{name}: {failure}\nThe logs are in {state}")
    shutil.rmtree(state)


if __name__ == "__main__":
    main()
