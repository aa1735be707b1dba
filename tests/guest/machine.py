"""The guest: a virtual machine with a shell, a power switch and a forwarded port.

It reaches only the servers that a scenario starts for it, and writes only to disks in the run's own directory.
"""

import http.client
import json
import shlex
import socket
import subprocess
import time
import urllib.parse
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from page import Failure

ROOT = Path(__file__).resolve().parents[2]
ADDRESS = "10.0.2.15"
# Emulation on a busy machine is a hundred times slower than hardware.
PATIENCE_SECONDS = 900
# Without randomised addresses, qemu reuses its translation of a program.
KERNEL_FLAGS = "root=/dev/vda rw quiet console=ttyS0 mitigations=off norandmaps cryptomgr.notests no_timer_check tsc=nowatchdog"


def host(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(f"{shlex.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def check(claim: str, found: object, wanted: object = True) -> None:
    if found != wanted:
        raise Failure(f"{claim}: expected {wanted!r}, found {found!r}")
    print(f"        {claim}", flush=True)


def wait(claim: str, holds: Callable[[], object]) -> None:
    started = time.monotonic()
    while not holds():
        elapsed = time.monotonic() - started
        if elapsed > PATIENCE_SECONDS:
            raise Failure(f"waited in vain until {claim}")
        time.sleep(min(10, 1 + elapsed / 5))
    print(f"        {claim}", flush=True)


def request(port: int, method: str, path: str, body: str | None = None) -> str | None:
    """The answer, if the request has succeeded."""
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
            connection.request(method, path, body)
            answer = connection.getresponse()
            return answer.read().decode() if answer.status < 300 else None
    except (OSError, http.client.HTTPException):
        return None


class Node:
    """Whatever listens on the guest's port 9009."""

    def __init__(self) -> None:
        self.port = free_port()

    def push(self, lines: str) -> bool:
        return request(self.port, "POST", "/api/v1/import/prometheus", lines) is not None

    def flush(self) -> bool:
        return request(self.port, "POST", "/api/v1/admin/cluster/flush") is not None

    def values(self, query: str) -> list[float]:
        answer = request(self.port, "GET", f"/api/v1/query?query={urllib.parse.quote(query)}")
        result = json.loads(answer)["data"]["result"] if answer else []
        return [float(value) for series in result for _, value in series.get("values") or [series["value"]]]

    def store(self, name: str) -> None:
        wait("the node is ready", lambda: request(self.port, "GET", "/-/ready") is not None)
        wait(f"it acknowledges the sample {name}", lambda: self.push(f"{name} 42\n"))

    def expect(self, name: str) -> None:
        wait(f"the node has the sample {name}", lambda: self.values(f"last_over_time({name}[1d])") == [42])


class Machine:
    """Has the files under test in /media, and an empty disk, /dev/vdc."""

    def __init__(self, built: Path, state: Path) -> None:
        self.built, self.state = built, state
        self.node, self.ssh_port = Node(), free_port()
        self.qemu: subprocess.Popen[bytes] | None = None

    def replace_disks(self) -> None:
        host("cp", "--sparse=always", self.built / "root.img", self.state)
        with (self.state / "spare.img").open("wb") as spare:
            spare.truncate(20 << 30)

    def boot(self) -> None:
        ports = f"hostfwd=tcp:127.0.0.1:{self.ssh_port}-:22,hostfwd=tcp:127.0.0.1:{self.node.port}-:9009"
        command = f"""qemu-system-x86_64 -accel kvm -accel tcg -m 4G -nodefaults -display none -serial stdio
            -device virtio-rng-pci -nic user,model=virtio-net-pci,restrict=on,ipv6=off,{ports}
            -drive if=virtio,format=raw,cache=unsafe,file=root.img -drive if=virtio,format=raw,readonly=on,file=media.img
            -drive if=virtio,format=raw,cache=unsafe,file=spare.img""".split()
        command += ["-kernel", f"{self.built}/vmlinuz", "-initrd", f"{self.built}/initrd.img", "-append", KERNEL_FLAGS]
        with (self.state / "console.log").open("ab") as log:
            self.qemu = subprocess.Popen(command, cwd=self.state, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.wait("the guest has booted", "mount -o ro /dev/vdb /media")

    def cut_power(self) -> None:
        if self.qemu:
            self.qemu.kill()
            self.qemu.wait()
            self.qemu = None

    def ssh(self, *flags: str) -> list[str]:
        options = f"""BatchMode=yes IdentitiesOnly=yes StrictHostKeyChecking=no UserKnownHostsFile=/dev/null LogLevel=ERROR
            ConnectTimeout=30 KexAlgorithms=curve25519-sha256 ControlMaster=auto ControlPersist=yes Port={self.ssh_port}"""
        files = ["-F", "none", "-i", f"{self.built}/key", "-S", f"{self.state}/ssh"]
        return ["ssh", *files, *(f"-o{option}" for option in options.split()), *flags, "root@127.0.0.1"]

    def let_reach(self, port: int) -> None:
        """Makes a server on the host's loopback appear on the same port of the guest."""
        host(*self.ssh("-O", "forward", "-R", f"0.0.0.0:{port}:127.0.0.1:{port}"))

    def run(self, commands: str, seconds: float = PATIENCE_SECONDS) -> tuple[int | None, str]:
        """The status of the first command that fails, or None if one hangs, and what they printed."""
        if not self.qemu or self.qemu.poll() is not None:
            raise Failure(f"qemu has ended: see {self.state}/console.log")
        command = [*self.ssh("-n"), f"set -e; exec 2>&1\n{commands}"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False)
        except subprocess.TimeoutExpired as hung:
            return None, (hung.stdout or b"").decode(errors="replace")
        return done.returncode, (done.stdout + done.stderr).strip()

    def sh(self, commands: str) -> str:
        status, output = self.run(commands)
        if status != 0:
            raise Failure(f"{commands}\n--- ended with {status}, and printed:\n{output}")
        return output

    def holds(self, commands: str) -> bool:
        return self.run(commands)[0] == 0

    def wait(self, claim: str, commands: str) -> None:
        wait(claim, lambda: self.holds(commands))

    def put(self, path: str, text: str) -> None:
        self.sh(f"printf %s {shlex.quote(text)} | install -D -m 0644 /dev/stdin {path}")
