#!/usr/bin/env bash
# Builds the guest into the given directory: its kernel, its disk and the key that logs in. It contains no Metrolith.
# It has this system's Debian release, so that it has the C library of the binaries that are built here.
set -euo pipefail
mkdir -p "$1" && cd "$1"
rm -rf --one-file-system tree root.img key key.pub
. /etc/os-release

packages=(
  linux-image-cloud-amd64 tiny-initramfs systemd-sysv udev dbus openssh-server
  ca-certificates curl iproute2 procps sudo e2fsprogs xfsprogs
  docker.io apparmor prometheus
  containernetworking-plugins conntrack dnsmasq-base busybox-static
)
mmdebstrap --mode=root --variant=apt --include="${packages[*]}" \
  --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/locale/*' \
  --customize-hook='chroot "$1" mktirfs -o /boot/virtio.img -m no -M no --include-modules=virtio_pci,virtio_blk "$(ls "$1/lib/modules")"' \
  --customize-hook='chroot "$1" useradd --create-home --groups docker,systemd-journal --shell /bin/bash reader' \
  "$VERSION_CODENAME" tree "${DEBIAN_MIRROR:-http://deb.debian.org/debian}"

put() { # path in the guest, lines
  printf '%s\n' "${@:2}" | install -D -m 0644 /dev/stdin "tree$1"
}
ssh-keygen -q -t ed25519 -N '' -f key
put /root/.ssh/authorized_keys "$(cat key.pub)"
put /etc/ssh/sshd_config.d/tests.conf 'UsePAM no' 'GatewayPorts clientspecified'
put /etc/sudoers.d/reader 'reader ALL=(ALL) NOPASSWD: ALL'
put /etc/hostname guest
put /etc/hosts '127.0.0.1 localhost' '127.0.1.1 guest'
put /etc/resolv.conf 'nameserver 127.0.0.1'
put /etc/systemd/network/qemu.network '[Match]' Driver=virtio_net '[Network]' Address=10.0.2.15/24 LinkLocalAddressing=no
# The package under test is installed as on any machine.
rm tree/etc/dpkg/dpkg.cfg.d/99mmdebstrap

# Each scenario starts the services that it needs.
put /etc/systemd/system-preset/00-guest.preset 'enable ssh.service' 'enable docker.socket' 'enable systemd-networkd.service' \
  'enable remote-fs.target' 'disable *'
systemctl --root=tree --quiet preset-all
rm tree/etc/systemd/system-preset/00-guest.preset
systemctl --root=tree --quiet mask getty.target systemd-logind.service
systemd-machine-id-setup --root=tree

cp tree/boot/vmlinuz-* vmlinuz
cp tree/boot/virtio.img initrd.img
mkfs.ext4 -q -E lazy_itable_init=0 -d tree root.new 20G
rm -rf --one-file-system tree
mv root.new root.img
