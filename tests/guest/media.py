"""What the guest finds in /media: the sources, the binary, its Debian packages, and the programs that Debian lacks."""

import os
import shutil
from pathlib import Path

from machine import ROOT, host

BINARY = Path(os.environ.get("METROLITH_BIN", ROOT / "target/release/metrolith")).resolve()
OLD_BINARY = Path(os.environ.get("METROLITH_OLD_BIN", BINARY)).resolve()
TOOLS = Path(os.environ.get("METROLITH_TOOLS", ROOT / "target/tools")).resolve()


def fetch_tools(built: Path) -> None:
    if not (built / "cargo-deb/bin/cargo-deb").exists():
        host("cargo", "install", "--locked", "--debug", "--no-default-features", "--root", built / "cargo-deb", "cargo-deb@^3")
    if not (built / "compose/bin/docker-compose").exists():
        host("micromamba", "create", "-y", "-p", built / "compose", "-c", "conda-forge", "docker-compose=2")


def make_package(built: Path, binary: Path, package: Path, *flags: str) -> None:
    """Runs cargo-deb as a release does, but leaves the files uncompressed: the guest would take long to unpack them."""
    work = package.with_suffix(".work")
    host("install", "-D", "--strip", binary, work / "release/metrolith")
    prebuilt = "--no-build --no-strip --no-dbgsym --no-separate-debug-symbols --fast --compress-type=gzip --compress-system"
    host("env", f"CARGO_TARGET_DIR={work}", built / "cargo-deb/bin/cargo-deb", *prebuilt.split(), *flags, "--output", package)
    host("dpkg-deb", "--raw-extract", package, work / "files")
    host("dpkg-deb", "--root-owner-group", "-Znone", "--build", work / "files", package)
    shutil.rmtree(work)


def make_disk(built: Path, state: Path) -> None:
    media = state / "media"
    (media / "source").mkdir(parents=True)
    files = host("git", "ls-files", "--cached", "--others", "--exclude-standard").splitlines()
    host("cp", "--parents", "-t", media / "source", *(file for file in files if (ROOT / file).is_file()))
    host("install", "--strip", BINARY, media / "metrolith")
    host("cp", built / "compose/bin/docker-compose", TOOLS / "kubernetes/bin/kubelet", TOOLS / "kubernetes/bin/kube-proxy", media)
    make_package(built, BINARY, media / "new.deb")
    make_package(built, OLD_BINARY, media / "old.deb", "--deb-version=0.0.1")
    host("/sbin/mkfs.ext4", "-q", "-F", "-d", media, state / "media.img", "4G")
    shutil.rmtree(media)
