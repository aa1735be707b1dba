"""A Kubernetes cluster whose only machine is the guest. Its control plane runs on the host, which spares it the emulation."""

import http.client
import json
import secrets
import ssl
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from container import BUILD
from machine import ADDRESS, Machine, free_port, host, wait
from media import TOOLS
from page import Failure

CLIENT_FLAGS = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "enableServer": False,
    "runtimeRequestTimeout": "10m",
}
BRIDGE = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "type": "bridge",
    "isDefaultGateway": True,
    "hairpinMode": True,
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"},
}
CONTAINERD = """version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause"
cni.bin_dir = "/usr/lib/cni"
"""


class ControlPlane:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.stack, self.directory = stack, directory
        self.port, self.token = free_port(), secrets.token_hex()
        self.directory.mkdir()

    def start_servers(self, server_flags: str, manager_flags: str) -> None:
        self.write_credentials()
        store, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        urls = f"--listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls={peer}"
        self.spawn("etcd", f"etcd {urls}")
        self.spawn(
            "kubernetes",
            f"""kube-apiserver --etcd-servers={store} --bind-address=127.0.0.1 --secure-port={self.port}
            {server_flags} --service-cluster-ip-range=10.96.0.0/24 --tls-cert-file=cert
            --tls-private-key-file=key --token-auth-file=tokens --authorization-mode=RBAC --service-account-issuer=guest
            --service-account-key-file=cert --service-account-signing-key-file=key""",
        )
        wait("the API server answers", self.is_up)
        tokens = "--root-ca-file=cert --service-account-private-key-file=key"
        self.spawn("kubernetes", f"kube-controller-manager {CLIENT_FLAGS} {tokens} {manager_flags}")

    def write_credentials(self) -> None:
        request = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kubernetes
            -addext subjectAltName=IP:127.0.0.1,IP:10.96.0.1 -addext basicConstraints=CA:FALSE"""
        host(*request.split(), "-keyout", self.directory / "key", "-out", self.directory / "cert")
        (self.directory / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        kubeconfig = {
            "clusters": [{"name": "a", "cluster": {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": "cert"}}],
            "users": [{"name": "a", "user": {"token": self.token}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "current-context": "a",
        }
        (self.directory / "kubeconfig").write_text(json.dumps(kubeconfig))

    def spawn(self, tool: str, command: str) -> None:
        program, *flags = command.split()
        with (self.directory / f"{program}.log").open("wb") as log:
            child = subprocess.Popen([TOOLS / tool / "bin" / program, *flags], cwd=self.directory, stdout=log, stderr=log)
        self.stack.callback(child.wait)
        self.stack.callback(child.kill)

    def api(self, path: str, body: object = None, method: str = "") -> Any:
        tls = ssl.create_default_context(cafile=self.directory / "cert")
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        with closing(http.client.HTTPSConnection("127.0.0.1", self.port, timeout=120, context=tls)) as connection:
            connection.request(method or ("POST" if body else "GET"), path, json.dumps(body) if body else None, headers)
            answer = connection.getresponse()
            if answer.status >= 300:
                raise Failure(f"{path}: {answer.read().decode()}")
            return json.load(answer)

    def is_up(self) -> bool:
        try:
            return bool(self.api("/api/v1/namespaces/default/services/kubernetes"))
        except (OSError, Failure):
            return False

    def helm(self, *arguments: str) -> None:
        host(TOOLS / "helm/bin/helm", "--kubeconfig", self.directory / "kubeconfig", *arguments)


class Cluster(ControlPlane):
    def __init__(self, guest: Machine, stack: ExitStack) -> None:
        super().__init__(guest.state / "kubernetes", stack)
        self.guest, self.names = guest, ""

    def start(self) -> None:
        self.start_servers(f"--advertise-address={ADDRESS}", "--node-monitor-grace-period=15m")
        self.spawn("kubernetes", f"kube-scheduler {CLIENT_FLAGS}")
        self.join_guest()

    def join_guest(self) -> None:
        guest = self.guest
        guest.let_reach(self.port)
        for name in ("cert", "kubeconfig"):
            guest.put(f"/etc/kubernetes/{name}", (self.directory / name).read_text())
        guest.put("/etc/kubernetes/kubelet.json", json.dumps(KUBELET))
        guest.put("/etc/cni/net.d/pods.conf", json.dumps(BRIDGE))
        guest.put("/etc/containerd/config.toml", CONTAINERD)
        login = "--kubeconfig=/etc/kubernetes/kubeconfig"
        guest.sh(f"""{BUILD} metrolith; {BUILD} pause
            docker save metrolith pause | ctr -n k8s.io images import -
            systemctl stop docker.socket docker; systemctl restart containerd; iptables -P FORWARD ACCEPT
            mkdir -p /run/names; systemd-run -u dns dnsmasq -k --no-resolv --local=/#/ --hostsdir=/run/names
            systemd-run -u kubelet /media/kubelet {login} --config=/etc/kubernetes/kubelet.json --node-ip={ADDRESS}
            systemd-run -u kube-proxy /media/kube-proxy {login}""")

    def publish_names(self, namespace: str) -> None:
        """Gives dnsmasq the records that CoreDNS would serve: those of services, and of their ready endpoints."""
        services = self.api(f"/api/v1/namespaces/{namespace}/services")["items"]
        records = {one["metadata"]["name"]: one["spec"]["clusterIP"] for one in services if one["spec"]["clusterIP"] != "None"}
        for part in self.api(f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices")["items"]:
            service = part["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in part["endpoints"] or []:
                if "hostname" in endpoint and endpoint["conditions"]["ready"]:
                    records[f"{endpoint['hostname']}.{service}"] = endpoint["addresses"][0]
        names = "".join(f"{address} {name}.{namespace}.svc.cluster.local\n" for name, address in sorted(records.items()))
        if names != self.names:
            self.guest.put("/run/names/cluster", names)
            self.guest.sh("systemctl kill -s HUP dns")
            self.names = names
