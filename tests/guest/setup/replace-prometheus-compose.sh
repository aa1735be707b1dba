before() {
  /media/source/tests/guest/images.sh metrolith
  /media/source/tests/guest/images.sh prom/prometheus
  mkdir -p /usr/local/lib/docker/cli-plugins
  ln -sf /media/docker-compose /usr/local/lib/docker/cli-plugins/
  echo 'scrape_configs: [{job_name: prometheus, scrape_interval: 15s, static_configs: [{targets: ["127.0.0.1:9090"]}]}]' >prometheus.yml
}

after() {
  docker compose down --volumes
}
