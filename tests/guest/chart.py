"""The scenario for the Helm chart on a real kubelet."""

import json
from contextlib import ExitStack

from control_plane import Cluster
from machine import ADDRESS, Machine, check, free_port, request, wait

NAME = "metrolith"
CORE = f"/api/v1/namespaces/{NAME}"
BATCH = f"/apis/batch/v1/namespaces/{NAME}"
REPLICAS = 3
SMALL = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"memory": "768Mi"}}
VALUES = {
    "image": {"repository": "metrolith", "tag": "latest", "pullPolicy": "Never"},
    "affinity": {"podAntiAffinity": {}},
    "resources": SMALL,
    "backup": {"to": "s3://backups/metrolith"},
    "scraping": {"enabled": True},
    "config": {"enable_admin_api": True, "shards": 2},
}


def make_volumes(cluster: Cluster) -> None:
    """They belong to root, as new disks do, so a pod can write only because of its fsGroup."""
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["guest"]}]}
    size, access = {"storage": "50Gi"}, {"accessModes": ["ReadWriteOnce"]}
    for number in range(REPLICAS):
        path = f"/srv/volume-{number}"
        cluster.guest.sh(f"mkdir -p {path}/lost+found")
        spec = {**access, "capacity": size, "local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}}}
        cluster.api("/api/v1/persistentvolumes", {"metadata": {"name": f"volume-{number}"}, "spec": spec})


def make_buckets(cluster: Cluster) -> None:
    port = free_port()
    cluster.spawn("venv", f"moto_server --host 127.0.0.1 --port {port}")
    wait("the buckets exist", lambda: all(request(port, "PUT", path) is not None for path in ("/metrics", "/backups")))
    cluster.guest.let_reach(port)
    variables = {
        "AWS_ENDPOINT_URL": f"http://{ADDRESS}:{port}",
        "AWS_ALLOW_HTTP": "true",
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "guest",
        "AWS_SECRET_ACCESS_KEY": "guest",
    }
    cluster.api(f"{CORE}/secrets", {"metadata": {"name": "metrolith-bucket"}, "stringData": variables})


def are_pods_ready(cluster: Cluster) -> bool:
    cluster.publish_names(NAME)
    pods = cluster.api(f"{CORE}/pods?labelSelector=app.kubernetes.io/name={NAME}")["items"]
    staying = (pod["status"] for pod in pods if "deletionTimestamp" not in pod["metadata"])
    return [container["ready"] for status in staying for container in status.get("containerStatuses", [])] == [True] * REPLICAS


def install(cluster: Cluster) -> None:
    cluster.api("/api/v1/namespaces", {"metadata": {"name": NAME, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
    make_volumes(cluster)
    make_buckets(cluster)
    values = cluster.directory / "values.json"
    values.write_text(json.dumps(VALUES))
    cluster.helm("install", NAME, "deploy/helm/metrolith", "-n", NAME, "-f", str(values))
    # The forwarded port then leads to the chart's service.
    service = cluster.api(f"{CORE}/services/{NAME}")
    service["spec"]["externalIPs"] = [ADDRESS]
    cluster.api(f"{CORE}/services/{NAME}", service, "PUT")


def use(cluster: Cluster) -> None:
    node = cluster.guest.node
    wait("three pods are ready", lambda: are_pods_ready(cluster))
    node.store("charted")
    wait("they discover and scrape each other", lambda: node.values('sum(up{job="metrolith"})') == [REPLICAS])
    cluster.api(f"{CORE}/pods/{NAME}-0", method="DELETE")
    wait("a deleted pod comes back", lambda: are_pods_ready(cluster))
    node.expect("charted")
    job = cluster.api(f"{BATCH}/cronjobs/{NAME}-backup")["spec"]["jobTemplate"]
    cluster.api(f"{BATCH}/jobs", job | {"metadata": {"name": "backup"}})
    wait("the CronJob's job takes a backup", lambda: cluster.api(f"{BATCH}/jobs/backup")["status"].get("succeeded"))
    pods = cluster.api(f"{CORE}/pods")["items"]
    check("no container has restarted", {pod["status"]["containerStatuses"][0]["restartCount"] for pod in pods}, {0})


def on_kubelet(guest: Machine) -> None:
    with ExitStack() as stack:
        cluster = Cluster(guest, stack)
        cluster.start()
        install(cluster)
        use(cluster)
