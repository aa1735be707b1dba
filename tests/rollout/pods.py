"""Stands in for the kubelets and the service of one namespace: runs a real node on loopback for each pod."""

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
NAMES = [f"metrolith-{number}" for number in range(3)]
MOUNT = "/etc/metrolith"
SERIES = 50


class Pod:
    """What a name keeps from one pod to the next, and the process of the current one."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.volume = directory, directory / "config"
        self.http, self.grpc = free_port(), free_port()
        self.process: subprocess.Popen[bytes] | None = None
        self.files: dict[str, str] = {}
        self.uid, self.is_served = "", False
        self.stop_at: float | None = None
        self.volume.mkdir(parents=True)

    def mount(self, files: dict[str, str]) -> None:
        """Replaces all files at once, through the link `..data`, as a kubelet does."""
        if files == self.files:
            return
        version = self.volume / f"..{time.time_ns()}"
        version.mkdir()
        for name, text in files.items():
            (version / name).write_text(text.replace(MOUNT, str(self.volume)))
        (self.volume / "..data_tmp").symlink_to(version.name)
        (self.volume / "..data_tmp").replace(self.volume / "..data")
        for name in files.keys() - self.files.keys():
            (self.volume / name).symlink_to(f"..data/{name}")
        for name in self.files.keys() - files.keys():
            (self.volume / name).unlink()
        for old in set(self.volume.glob("..[0-9]*")) - {version}:
            shutil.rmtree(old)
        self.files = files

    def start(self, join: str) -> None:
        own = f"""--config={self.volume}/metrolith.yaml --node-name={self.directory.name} --join={join} --shards=3
            --data-dir={self.directory}/data --bucket={self.directory.parent}/bucket --http=127.0.0.1:{self.http}
            --grpc=127.0.0.1:{self.grpc} --grpc-advertise=127.0.0.1:{self.grpc}"""
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen([BINARY, "serve", *own.split()], stdout=log, stderr=log, env={})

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
            for found in self.cluster.api(f"{self.core}/pods")["items"]:
                self.sync_pod(found["metadata"], found["spec"], found["status"])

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
        source = next(volume["configMap"]["name"] for volume in spec["volumes"] if volume["name"] == "config")
        pod.mount(api(f"{self.core}/configmaps/{source}")["data"])
        pod.uid = uid
        if not pod.process and uid not in self.broken:
            pod.start(",".join(f"127.0.0.1:{each.grpc}" for each in self.pods.values()))
        pod.is_served = request(pod.http, "GET", "/-/ready") is not None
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
        return [request(pod.http, "GET", path) or "" for pod in self.pods.values()]

    def stored(self) -> int:
        """The number of requests whose samples a query finds."""
        answer = request(self.served()[0].http, "GET", "/api/v1/query?query=sum(count_over_time(load[1h]))")
        return int(json.loads(answer or "{}")["data"]["result"][0]["value"][1]) // SERIES
