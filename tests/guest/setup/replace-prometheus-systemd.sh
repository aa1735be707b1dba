before() {
  ln -s /media/new.deb metrolith_amd64.deb
  # The guide must also work where other users cannot read the data.
  chmod o= /var/lib/prometheus/metrics2
  systemctl enable --now prometheus
}

after() {
  systemctl disable --now prometheus
  dpkg --purge metrolith
  rm -r /var/lib/metrolith
}
