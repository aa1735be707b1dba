"""Scenarios for the image under Docker."""

import subprocess

from machine import Machine, check, wait
from media import BINARY

BUILD = "/media/source/tests/guest/images.sh"
# Each health check starts a process, which takes seconds under emulation.
RUN = "docker run --name node --read-only --cap-drop ALL --security-opt no-new-privileges --health-interval 30s --health-timeout 2m"
AS_PROMETHEUS = "-p 9009:9090 -v /srv/prometheus.yml:/etc/prometheus/prometheus.yml:ro metrolith"
CONFIG_FLAG = "--config.file=/etc/prometheus/prometheus.yml"
LIMIT_MIB = 256


def state(guest: Machine, key: str) -> str:
    return guest.sh("docker inspect -f {{.State." + key + "}} node")


def remove(guest: Machine) -> None:
    """Anonymous volumes go too, so samples survive only on the volume that the user has named."""
    guest.sh("docker stop -t 120 node")
    check("the container stops in order", state(guest, "ExitCode"), "0")
    guest.sh("docker rm --volumes node")


def outlive_container(guest: Machine, arguments: str, first_flags: str = "") -> None:
    guest.sh(f"{RUN} -d {arguments} {first_flags}")
    guest.node.store("contained")
    check("it runs as user 65532", guest.sh(f"stat -c %u /proc/{state(guest, 'Pid')}"), "65532")
    wait("the health check passes", lambda: state(guest, "Health.Status") == "healthy")
    remove(guest)
    guest.sh(f"{RUN} -d {arguments}")
    guest.node.expect("contained")
    remove(guest)


def image(guest: Machine) -> None:
    guest.sh(f"{BUILD} metrolith")
    outlive_container(guest, "-p 9009:9009 -v fresh:/var/lib/metrolith metrolith")


def image_as_prometheus(guest: Machine) -> None:
    """A missing, a foreign and a new volume. The guide for Compose has one with real history."""
    guest.sh(f"{BUILD} metrolith; install -d -o nobody /srv/tsdb /srv/tsdb/chunks_head")
    guest.put("/srv/prometheus.yml", "scrape_configs: []\n")
    for volume, advice in (("", "mount a volume"), ("-v /srv/tsdb:/prometheus", "run as user 65534")):
        status, output = guest.run(f"{RUN} --rm {volume} {AS_PROMETHEUS} {CONFIG_FLAG} --storage.tsdb.path=/prometheus")
        check(f"the node refuses to start, and says: {advice}", (bool(status) and advice in output) or output)
    outlive_container(guest, f"-v new:/prometheus {AS_PROMETHEUS}", first_flags=f"{CONFIG_FLAG} --web.enable-remote-write-receiver")


def memory(guest: Machine) -> None:
    """The node must find its limit by itself. It gets several times the series that fit, also during a restart."""
    guest.sh(f"{BUILD} metrolith")
    guest.sh(f"{RUN} -d --memory {LIMIT_MIB}m -p 9009:9009 -v flooded:/var/lib/metrolith metrolith")
    guest.node.store("early")
    group = "/sys/fs/cgroup" + guest.sh(f"cut -d: -f3 /proc/{state(guest, 'Pid')}/cgroup")
    check("the kernel enforces the limit", int(guest.sh(f"cat {group}/memory.max")), LIMIT_MIB << 20)

    def has_refused_or_ended() -> bool:
        return guest.holds(f"test ! -e {group} || docker logs node 2>&1 | grep -E 'new series are refused|refuses new series'")

    def check_survival() -> None:
        check("the kernel has not killed it", state(guest, "Status"), "running")
        guest.node.expect("early")
        used = int(guest.sh(f"sed -n 's/^anon //p' {group}/memory.stat")) >> 20
        check(f"it uses {used} of {LIMIT_MIB} MiB", guest.sh(f"grep '^oom_kill ' {group}/memory.events"), "oom_kill 0")

    flood = f"load --url http://127.0.0.1:{guest.node.port} --series 1000000 --concurrency 4 --duration 1h --retry-for 1h"
    with (guest.state / "load.log").open("wb") as log, subprocess.Popen([BINARY, *flood.split()], stdout=log, stderr=log) as load:
        try:
            wait("the flood fills the node", has_refused_or_ended)
            check_survival()
            guest.sh("docker kill node; docker start node")
            guest.node.expect("early")
            check_survival()
            check("the flood has lasted", load.poll(), None)
        finally:
            load.kill()
    guest.sh("docker rm --force node")
