"""Stands in for the kubelets, the volumes and the service of one namespace: runs a real node on loopback for each pod."""

import base64
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from control_plane import ControlPlane
from machine import ROOT, free_port, request
from page import Failure

BINARY = Path(os.environ.get("METROLITH_BIN", ROOT / "target/debug/metrolith")).resolve()
NAMES = [f"metrolith-{number}" for number in range(5)]
MOUNTS = "/etc/metrolith"
SERIES = 50


class Volume:
    """A mounted ConfigMap or Secret."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.files: dict[str, str] = {}
        directory.mkdir(parents=True)

    def update(self, files: dict[str, str]) -> None:
        """Replaces all files at once, through the link `..data`, as a kubelet does."""
        if files == self.files:
            return
        version = self.directory / f"..{time.time_ns()}"
        version.mkdir()
        for name, text in files.items():
            (version / name).write_text(text)
        (self.directory / "..data_tmp").symlink_to(version.name)
        (self.directory / "..data_tmp").replace(self.directory / "..data")
        for name in files.keys() - self.files.keys():
            (self.directory / name).symlink_to(f"..data/{name}")
        for name in self.files.keys() - files.keys():
            (self.directory / name).unlink()
        for old in set(self.directory.glob("..[0-9]*")) - {version}:
            shutil.rmtree(old)
        self.files = files


class Pod:
    """What a name keeps from one pod to the next, and the process of the current one."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.http, self.grpc = free_port(), free_port()
        self.process: subprocess.Popen[bytes] | None = None
        self.volumes: dict[str, Volume] = {}
        self.uid, self.is_served = "", False
        self.stop_at: float | None = None
        self.was_ready_at = 0.0
        directory.mkdir(parents=True)

    def localise(self, text: str) -> str:
        return text.replace(MOUNTS, f"{self.directory}{MOUNTS}")

    def mount(self, path: str, files: dict[str, str]) -> None:
        if path not in self.volumes:
            self.volumes[path] = Volume(Path(self.localise(path)))
        self.volumes[path].update({name: self.localise(text) for name, text in files.items()})

    def start(self, container: Any, disk: str) -> None:
        own = f"""--config={self.localise(MOUNTS)}/metrolith.yaml --node-name={self.directory.name} --shards=3
            --data-dir={self.directory}/{disk} --bucket={self.directory.parent}/bucket --http=127.0.0.1:{self.http}
            --grpc=127.0.0.1:{self.grpc} --grpc-advertise=127.0.0.1:{self.grpc}"""
        variables = {each["name"]: self.localise(each["value"]) for each in container["env"] if "value" in each}
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen([BINARY, "serve", *own.split()], stdout=log, stderr=log, env=variables)

    def probe(self, settings: Any) -> None:
        """A running pod stays in the service until its probe has failed often enough."""
        if request(self.http, "GET", "/-/ready") is not None:
            self.is_served, self.was_ready_at = True, time.monotonic()
        elif time.monotonic() > self.was_ready_at + settings["periodSeconds"] * settings["failureThreshold"]:
            self.is_served = False

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
        self.process, self.stop_at, self.is_served = None, None, False

    def has_stopped(self) -> bool:
        """Leaves the service, waits as the hook `preStop` does, and sends SIGTERM."""
        self.is_served = False
        if not self.process or self.process.poll() is not None:
            self.kill()
            return True
        self.stop_at = self.stop_at or time.monotonic() + 5
        if time.monotonic() > self.stop_at:
            self.process.terminate()
            self.stop_at = float("inf")
        return False


class Pods:
    def __init__(self, cluster: ControlPlane, namespace: str) -> None:
        self.cluster, self.core = cluster, f"/api/v1/namespaces/{namespace}"
        self.pods = {name: Pod(cluster.directory / namespace / name) for name in NAMES}
        # The uids of the pods that cannot run, and the names of those that were deleted, in order.
        self.broken: set[str] = set()
        self.deleted: list[str] = []
        # The names of the pods whose readiness Kubernetes does not learn for now.
        self.unreported: set[str] = set()
        self.acknowledged, self.failed, self.is_writing = 0, 0, False
        self.lock, self.write_lock, self.ended = threading.Lock(), threading.Lock(), threading.Event()
        steps = [(self.sync, 0.5), (self.write, 0.1)]
        self.threads = [threading.Thread(target=self.repeat, args=step) for step in steps]
        for thread in self.threads:
            thread.start()

    def close(self) -> None:
        self.ended.set()
        for thread in self.threads:
            thread.join()
        for pod in self.pods.values():
            pod.kill()

    def repeat(self, step: Callable[[], None], seconds: float) -> None:
        while not self.ended.wait(seconds):
            # An object can vanish between two requests.
            with suppress(Failure):
                step()

    def sync(self) -> None:
        with self.lock:
            for claim in self.cluster.api(f"{self.core}/persistentvolumeclaims")["items"]:
                self.sync_claim(claim["metadata"], claim["spec"], claim["status"])
            for found in self.cluster.api(f"{self.core}/pods")["items"]:
                self.sync_pod(found["metadata"], found["spec"], found["status"])

    def sync_claim(self, metadata: Any, spec: Any, status: Any) -> None:
        if status.get("capacity") != spec["resources"]["requests"]:
            bound = {"status": {"phase": "Bound", "capacity": spec["resources"]["requests"]}}
            self.cluster.api(f"{self.core}/persistentvolumeclaims/{metadata['name']}/status", bound, "PATCH")

    def files_of(self, volume: Any) -> dict[str, str]:
        if "secret" in volume:
            secret = self.cluster.api(f"{self.core}/secrets/{volume['secret']['secretName']}")
            if "data" not in secret:
                raise Failure("the Secret is still empty")
            return {name: base64.b64decode(data).decode() for name, data in secret["data"].items()}
        files: dict[str, str] = self.cluster.api(f"{self.core}/configmaps/{volume['configMap']['name']}")["data"]
        for name, pod in self.pods.items():
            address = f"{name}.metrolith-peers:9095"
            files = {file: text.replace(address, f"127.0.0.1:{pod.grpc}") for file, text in files.items()}
        return files

    def sync_pod(self, metadata: Any, spec: Any, status: Any) -> None:
        name, uid, api = metadata["name"], metadata["uid"], self.cluster.api
        pod, path = self.pods[name], f"{self.core}/pods/{name}"
        if "nodeName" not in spec:
            api(f"{path}/binding", {"metadata": {"name": name}, "target": {"name": f"machine-of-{name}"}})
        if "deletionTimestamp" in metadata:
            if pod.uid == uid:
                pod.uid = ""
                self.deleted.append(name)
            if pod.has_stopped():
                api(path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}, "DELETE")
            return
        container, volumes = spec["containers"][0], {volume["name"]: volume for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            if mount["mountPath"].startswith(MOUNTS):
                pod.mount(mount["mountPath"], self.files_of(volumes[mount["name"]]))
        pod.uid = uid
        if not pod.process and uid not in self.broken:
            claim = api(f"{self.core}/persistentvolumeclaims/{volumes['data']['persistentVolumeClaim']['claimName']}")
            pod.start(container, disk=claim["metadata"]["uid"])
        pod.probe(container["readinessProbe"])
        if name in self.unreported:
            return
        if [str(pod.is_served)] != [one["status"] for one in status.get("conditions", []) if one["type"] == "Ready"]:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            ready = {"type": "Ready", "status": str(pod.is_served), "lastTransitionTime": now}
            change = {"metadata": {"uid": uid}, "status": {"phase": "Running", "conditions": [ready]}}
            api(f"{path}/status", change, "PATCH")

    def served(self) -> list[Pod]:
        return [pod for pod in self.pods.values() if pod.is_served]

    def push(self, name: str, turn: int) -> bool:
        served, lines = self.served(), "".join(f'{name}{{series="{n}"}} {turn}\n' for n in range(SERIES))
        port = served[turn % len(served)].http if served else None
        return port is not None and request(port, "POST", "/api/v1/import/prometheus", lines) is not None

    def write(self) -> None:
        """Sends each request once, to the pods of the service in turn."""
        with self.write_lock:
            if self.is_writing:
                is_taken = self.push("load", self.acknowledged + self.failed)
                self.acknowledged += is_taken
                self.failed += not is_taken

    def crash(self, name: str) -> None:
        """The pod fails until it is replaced. The load pauses for the election, which is not the rollout's doing."""
        with self.write_lock:
            with self.lock:
                self.broken.add(self.pods[name].uid)
                self.pods[name].kill()
            if not any(self.push("probe", turn) or self.ended.wait(1) for turn in range(30)):
                raise Failure(f"no write succeeds without {name}")

    def answers(self, path: str) -> list[str]:
        return [request(pod.http, "GET", path) or "" for pod in self.pods.values() if pod.uid]

    def stored(self) -> int:
        """The number of requests whose samples a query finds."""
        answer = request(self.served()[0].http, "GET", "/api/v1/query?query=sum(count_over_time(load[1h]))")
        return int(json.loads(answer or "{}")["data"]["result"][0]["value"][1]) // SERIES
