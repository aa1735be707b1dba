services:
  prometheus:
    image: metrolith
    # The user of Prometheus' image, who owns the volume.
    user: "65534:65534"
    stop_grace_period: 45s
