#!/usr/bin/env bash
# Runs in the guest, and builds the named image unless it exists. There is no registry, so the public images have stand-ins.
set -euo pipefail
[ -z "$(docker images -q "$1")" ] || exit 0
tree=$(mktemp -d)
trap 'rm -r "$tree"' EXIT
cd "$tree" && chmod 755 .

add_base() { # the program whose libraries it has
  ldd "$1" | awk '$(NF-1) ~ "^/" {print $(NF-1)}' | xargs cp --parents -t . /etc/ssl/certs/ca-certificates.crt
  printf '%s\n' root:x:0:0::/: nobody:x:65534:65534::/: nonroot:x:65532:65532::/: >etc/passwd
  mkdir -m 1777 tmp
}
finish() { tar -c . | docker import "${@:2}" - "$1"; }

case $1 in
  distroless)
    add_base /media/metrolith
    finish "$1" -c 'ENV PATH=/usr/local/bin:/usr/bin:/bin' ;;
  compiler) # Its cargo delivers the binary under test, which is stripped already.
    add_base /bin/install
    install -D -t bin /bin/{sh,install,ln} /media/metrolith
    printf '#!/bin/sh\n' | install /dev/stdin bin/strip
    printf '#!/bin/sh\ninstall -d target/dist && ln -sf /bin/metrolith target/dist/\n' | install /dev/stdin bin/cargo
    finish "$1" ;;
  metrolith)
    "$0" distroless
    "$0" compiler
    cd /media/source
    DOCKER_BUILDKIT=1 docker build --network none --build-arg BUILD=compiler --build-arg BASE=distroless -f deploy/Dockerfile -t "$1" . ;;
  prom/prometheus) # Debian's program, with the user and the volume of the public image.
    add_base /usr/bin/prometheus
    install -D -t bin /usr/bin/prometheus
    install -d -o nobody -g nogroup prometheus
    finish "$1" -c 'USER nobody' -c 'VOLUME /prometheus' -c 'WORKDIR /prometheus' -c 'ENTRYPOINT ["/bin/prometheus"]' ;;
  pause)
    cp /bin/busybox sleep
    finish "$1" -c 'ENTRYPOINT ["/sleep", "365d"]' ;;
  *) echo "images.sh: no recipe for $1" >&2; exit 1 ;;
esac
