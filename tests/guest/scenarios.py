"""Tests the package, the image and the chart in a virtual machine. See README.md beside this file."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import chart
import container
import guides
import media
import service
from machine import ROOT, Machine, host
from page import Failure

SCENARIOS: dict[str, Callable[[Machine], None]] = {
    "package": service.package,
    "upgrade": service.upgrade,
    "late-mount": service.late_mount,
    "power-cuts": service.power_cuts,
    "image": container.image,
    "image-as-prometheus": container.image_as_prometheus,
    "memory": container.memory,
    **{setup.stem: partial(guides.follow, setup) for setup in guides.SETUPS},
    # Last, because its pods stay.
    "chart": chart.on_kubelet,
}
LOGS = "journalctl -n 300; tail -n 50 /var/lib/docker/containers/*/*.log /var/log/containers/*"


def passes(name: str, guest: Machine) -> bool:
    """A scenario that passes tidies up for the next. After one that fails, the next gets a new guest."""
    print(f"run     {name}", flush=True)
    started = time.monotonic()
    if not guest.qemu:
        guest.replace_disks()
        guest.boot()
    try:
        SCENARIOS[name](guest)
    except Failure as failure:
        print(f"FAILED  {name}: {failure}\n--- the logs are kept in {guest.state}", flush=True)
        (guest.state / f"{name}.log").write_text(guest.run(LOGS)[1])
        guest.cut_power()
        return False
    print(f"ok      {name} ({time.monotonic() - started:.0f} s)", flush=True)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=f"{', '.join(SCENARIOS)} (default: all)")
    names = parser.parse_args().names or list(SCENARIOS)
    if set(names) - set(SCENARIOS):
        parser.error(f"no such scenario; there are: {', '.join(SCENARIOS)}")
    built = Path(os.environ.get("METROLITH_GUEST", ROOT / "target/guest")).resolve()
    if not (built / "root.img").exists():
        print(f"guest: building it in {built}", flush=True)
        host(ROOT / "tests/guest/build.sh", built)
    media.fetch_tools(built)
    guest = Machine(built, Path(tempfile.mkdtemp(prefix="guest-")))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        media.make_disk(built, guest.state)
        failed = [name for name in SCENARIOS if name in names and not passes(name, guest)]
    finally:
        guest.cut_power()
    if not failed:
        shutil.rmtree(guest.state)
    return int(bool(failed))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (Failure, FileNotFoundError) as error:
        sys.exit(f"guest: {error}\ntests/guest/README.md lists what these tests need")
