"""Rolls out the chart and the plain manifests under load, with Kubernetes' own controllers: `make rollout`.

Arguments name scenarios. METROLITH_DEPLOY names another copy of deploy/. A failed run keeps its logs.
"""

import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from control_plane import ControlPlane
from machine import ROOT, check, host
from media import TOOLS
from page import Failure
from pods import NAMES, Pods

DEPLOY = Path(os.environ.get("METROLITH_DEPLOY", ROOT / "deploy"))
CHART, RELEASED_CHART = str(DEPLOY / "helm/metrolith"), "tests/golden/chart_1.tgz"
KUBECTL = shutil.which("kubectl", path=f"{TOOLS}/kubectl/bin:{os.environ['PATH']}") or "kubectl"
CONTROLLERS = "statefulset,garbagecollector,namespace,serviceaccount,clusterrole-aggregation"
RESTART = "rollout restart statefulset/metrolith"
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

    def save(self, name: str, text: str) -> Path:
        path = self.cluster.directory / self.namespace / name
        path.write_text(text)
        return path

    def state(self) -> Any:
        return self.cluster.api(f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/metrolith")

    def is_settled(self) -> bool:
        state = self.state()
        counts = [state["status"].get(count) for count in ("updatedReplicas", "availableReplicas")]
        return counts == [3, 3] and state["status"]["observedGeneration"] == state["metadata"]["generation"]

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
    def apply(flags: str) -> None:
        site.kubectl(f"apply -f {site.save('all.yaml', site.helm(f'template metrolith {CHART} {flags}'))}")

    apply("")
    site.begin_load()
    site.pods.unreported.add("metrolith-2")
    apply("--set=image.tag=next")
    first = site.pods.pods["metrolith-2"]
    until("the first pod is back", lambda: site.pods.deleted and first.is_served)
    site.crash("metrolith-0")
    site.pods.unreported.clear()
    until("the second pod's turn comes", lambda: site.state()["status"]["availableReplicas"] == 2)
    time.sleep(5)
    check("a crash in the middle of a rollout halts it", site.pods.deleted, ["metrolith-2"])
    site.pods.broken.clear()
    site.expect_rollout([2, 1, 0])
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
    site.expect_wait("a change of rules and limits", lambda: site.upgrade(flags))
    until("all nodes have the limit", lambda: have("/config", "54321") == {True})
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
    scenarios = {scenario.__name__: scenario for scenario in (rights, reload, upgrade, chart, rendered, manifests)}
    state = Path(tempfile.mkdtemp(prefix="rollout-"))
    with ExitStack() as stack:
        cluster = ControlPlane(state / "kubernetes", stack)
        cluster.start_servers(
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none",
            f"--use-service-account-credentials --controllers={CONTROLLERS}",
        )
        until("the controllers run", lambda: cluster.api("/api/v1/namespaces/default/serviceaccounts")["items"])
        for name in sys.argv[1:] or scenarios:
            print(name, flush=True)
            site = Site(cluster, name)
            with closing(site.pods):
                try:
                    scenarios[name](site)
                except Failure as failure:
                    sys.exit(f"{name}: {failure}\nThe logs are in {state}")
    shutil.rmtree(state)


if __name__ == "__main__":
    main()
