"""Scenarios for the Debian package under systemd."""

import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from machine import Machine, Node, check, wait
from media import BINARY, OLD_BINARY

SETTINGS = "/etc/metrolith/metrolith.yaml"
DROP_IN = "/etc/systemd/system/metrolith.service.d/local.conf"
BUCKET = "/mnt/history/metrolith"


def show(guest: Machine, key: str, unit: str = "metrolith") -> str:
    return guest.sh(f"systemctl show --value -p {key} {unit}")


def install(guest: Machine, name: str = "new") -> None:
    """The tests reach the node from outside the guest."""
    guest.sh(f"dpkg -i /media/{name}.deb; echo 'enable_admin_api: true' >>{SETTINGS}")
    guest.sh(f"sed -i 's/^http: .*/http: 0.0.0.0:9009/' {SETTINGS}")


def purge(guest: Machine) -> None:
    guest.sh("dpkg --purge metrolith; rm -rf /var/lib/metrolith /etc/systemd/system/metrolith*.d")


def put_bucket_on_own_disk(guest: Machine) -> None:
    guest.put(DROP_IN, "[Service]\nReadWritePaths=/mnt/history\n")
    guest.sh(f"""mkfs.xfs -q -f /dev/vdc; mount --mkdir /dev/vdc /mnt/history; install -d -o metrolith -g metrolith {BUCKET}
        echo 'bucket: {BUCKET}' >>{SETTINGS}; systemctl daemon-reload""")


def package(guest: Machine) -> None:
    """The life of the package, on a machine without CA certificates."""
    guest.sh("mv /etc/ssl/certs /etc/ssl/away")
    install(guest)
    check("the installation starts nothing", show(guest, "ActiveState"), "inactive")
    guest.sh("systemctl enable --now metrolith")
    guest.node.store("installed")
    process = show(guest, "MainPID")
    check("it runs as its own user", guest.sh(f"stat -c %U /proc/{process}"), "metrolith")
    check("commands need no certificates", "42" in guest.sh("runuser -u reader metrolith query 'installed[1d]'"))
    for path in ("/var/lib/metrolith", "/etc/metrolith/metrolith.env", "/etc/metrolith/backup.env"):
        check(f"other users cannot read {path}", guest.holds(f"test -e {path}; runuser -u reader -- test ! -r {path}"))
    guest.put("/srv/rules.yml", "groups: [{name: a, interval: 10s, rules: [{record: reloaded, expr: vector(42)}]}]")
    guest.sh(f"echo 'rule_files: [/srv/rules.yml]' >>{SETTINGS}; systemctl reload metrolith")
    guest.node.expect("reloaded")
    check("the reload has kept the process", show(guest, "MainPID"), process)
    back_up_by_timer(guest)
    guest.sh("dpkg --remove metrolith")
    for unit in ("metrolith.service", "metrolith-backup.timer"):
        check(f"the removal stops {unit}", show(guest, "ActiveState", unit), "inactive")
    check("a purge keeps the data", guest.holds("dpkg --purge metrolith; test -e /var/lib/metrolith/node.json"))
    check("it leaves no unit enabled", guest.sh("find /etc/systemd -type l -name 'metrolith*'"), "")
    purge(guest)
    guest.sh("mv /etc/ssl/away /etc/ssl/certs")


def back_up_by_timer(guest: Machine) -> None:
    """An old time stamp tells the unchanged timer that it has missed a night."""
    guest.sh("""install -d -o metrolith -g metrolith /srv/backup; echo BACKUP=/srv/backup >>/etc/metrolith/backup.env
        mkdir -p /var/lib/systemd/timers; touch -d '2 days ago' /var/lib/systemd/timers/stamp-metrolith-backup.timer
        systemctl enable --now metrolith-backup.timer""")
    wait("the timer has run a backup", lambda: show(guest, "ExecMainExitTimestampMonotonic", "metrolith-backup") != "0")
    check("the backup has succeeded", show(guest, "Result", "metrolith-backup"), "success")
    check("it has samples", guest.holds("find /srv/backup -name '*.parquet' -user metrolith | grep ."))


def upgrade(guest: Machine) -> None:
    if OLD_BINARY == BINARY:
        print("        not run: the older release: METROLITH_OLD_BIN is not set, so one binary plays both")
    install(guest, "old")
    guest.sh("systemctl enable --now metrolith")
    guest.node.store("flushed")
    wait("it flushes", guest.node.flush)
    guest.node.store("recent")
    guest.sh("dpkg --force-confold -i /media/new.deb")
    check("the upgrade starts the new binary", guest.holds(f"test /proc/{show(guest, 'MainPID')}/exe -ef /usr/bin/metrolith"))
    check("it keeps the settings", guest.holds(f"grep '^enable_admin_api: true' {SETTINGS}"))
    check("the service stays enabled", show(guest, "UnitFileState"), "enabled")
    guest.node.expect("flushed")
    guest.node.expect("recent")
    purge(guest)


def late_mount(guest: Machine) -> None:
    install(guest)
    put_bucket_on_own_disk(guest)
    guest.sh("systemctl start metrolith")
    guest.node.store("flushed")
    wait("it flushes", guest.node.flush)
    guest.sh("systemctl stop metrolith; umount /mnt/history; systemctl start metrolith")
    wait("systemd retries beyond its limit of five quick starts", lambda: int(show(guest, "NRestarts")) > 5)
    check("the log names the cause", guest.holds("journalctl -u metrolith -n 30 | grep 'is mounted'"))
    check("the mount point stays empty", guest.sh("ls -A /mnt/history"), "")
    guest.sh("mount /dev/vdc /mnt/history")
    guest.node.expect("flushed")
    purge(guest)
    guest.sh("umount /mnt/history")


class Traffic:
    """Writes samples that each have a value of their own, and flushes, until the power is off."""

    SERIES = 20

    def __init__(self, node: Node) -> None:
        self.node, self.is_off = node, Event()
        self.acknowledged: set[float] = set()
        self.sent = self.flushes = 0

    def write(self) -> None:
        while not self.is_off.wait(0.05):
            values, now_ms = range(self.sent, self.sent + self.SERIES), int(time.time() * 1000)
            self.sent = values.stop
            if self.node.push("".join(f'numbered{{n="{n}"}} {value} {now_ms}\n' for n, value in enumerate(values))):
                self.acknowledged.update(values)

    def flush(self) -> None:
        while not self.is_off.wait(0.5):
            self.flushes += self.node.flush()

    def run_into_power_cut(self, guest: Machine) -> None:
        self.is_off.clear()
        samples, flushes = len(self.acknowledged) + 10 * self.SERIES, self.flushes + 2
        with ThreadPoolExecutor() as pool:
            workers = [pool.submit(self.write), pool.submit(self.flush)]
            try:
                wait("the node stores and flushes", lambda: len(self.acknowledged) >= samples and self.flushes >= flushes)
                guest.sh(f"echo unsynced >/srv/canary-{flushes}")
                guest.cut_power()
            finally:
                self.is_off.set()
        for worker in workers:
            worker.result()


def power_cuts(guest: Machine) -> None:
    """The log is on ext4 and the bucket on XFS, so that an fsync of one does not save the other."""
    install(guest)
    put_bucket_on_own_disk(guest)
    guest.sh("echo '/dev/vdc /mnt/history xfs defaults' >/etc/fstab; systemctl enable --now metrolith; sync")
    guest.node.store("first")
    traffic = Traffic(guest.node)
    for _ in range(2):
        traffic.run_into_power_cut(guest)
        guest.boot()
        check("the cut has lost a file without fsync", not guest.holds("grep unsynced /srv/canary-*"))
        guest.node.expect("first")
        lost = traffic.acknowledged.difference(guest.node.values("numbered[1d]"))
        check(f"none of {len(traffic.acknowledged)} acknowledged samples is lost", len(lost), 0)
    guest.sh(f"systemctl stop metrolith; runuser -u metrolith -- metrolith table verify --bucket {BUCKET}")
    purge(guest)
    guest.sh("umount /mnt/history; : >/etc/fstab")
