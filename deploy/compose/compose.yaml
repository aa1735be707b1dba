# A demo cluster on one machine: three Metrolith nodes on an S3 server, with Prometheus writing and Grafana reading.
name: metrolith

x-metrolith: &metrolith
  image: metrolith:0.4.0
  build:
    context: ../..
    dockerfile: deploy/Dockerfile
  environment:
    AWS_ENDPOINT_URL: http://s3:9000
    AWS_ALLOW_HTTP: "true"
    AWS_REGION: us-east-1
    AWS_ACCESS_KEY_ID: &user metrolith
    AWS_SECRET_ACCESS_KEY: &password ${METROLITH_S3_PASSWORD:-only-for-trying}
    METROLITH_CLUSTER_SECRET_FILE: /etc/metrolith-cluster/secret
  depends_on:
    make-secret:
      condition: service_completed_successfully
    make-bucket:
      condition: service_completed_successfully
  restart: unless-stopped
  # A graceful shutdown takes at most 30 s.
  stop_grace_period: 45s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  # The name "metrolith" resolves to all nodes.
  networks:
    default:
      aliases: [metrolith]

services:
  metrolith-1:
    <<: *metrolith
    hostname: metrolith-1
    command: [serve, --config, /etc/metrolith.yaml, --node-name, metrolith-1, --zone, a, --grpc-advertise, "metrolith-1:9095"]
    volumes:
      - ./metrolith.yaml:/etc/metrolith.yaml:ro
      - ./alerts.yml:/etc/alerts.yml:ro
      - cluster-secret:/etc/metrolith-cluster:ro
      - data-1:/var/lib/metrolith
    ports: ["127.0.0.1:9009:9009"]
  metrolith-2:
    <<: *metrolith
    hostname: metrolith-2
    command: [serve, --config, /etc/metrolith.yaml, --node-name, metrolith-2, --zone, b, --grpc-advertise, "metrolith-2:9095"]
    volumes:
      - ./metrolith.yaml:/etc/metrolith.yaml:ro
      - ./alerts.yml:/etc/alerts.yml:ro
      - cluster-secret:/etc/metrolith-cluster:ro
      - data-2:/var/lib/metrolith
    ports: ["127.0.0.1:9010:9009"]
  metrolith-3:
    <<: *metrolith
    hostname: metrolith-3
    command: [serve, --config, /etc/metrolith.yaml, --node-name, metrolith-3, --zone, c, --grpc-advertise, "metrolith-3:9095"]
    volumes:
      - ./metrolith.yaml:/etc/metrolith.yaml:ro
      - ./alerts.yml:/etc/alerts.yml:ro
      - cluster-secret:/etc/metrolith-cluster:ro
      - data-3:/var/lib/metrolith
    ports: ["127.0.0.1:9011:9009"]

  s3:
    image: &seaweedfs docker.io/chrislusf/seaweedfs:4.18
    command: [server, -dir=/data, -ip.bind=0.0.0.0, -s3, -s3.port=9000]
    environment:
      AWS_ACCESS_KEY_ID: *user
      AWS_SECRET_ACCESS_KEY: *password
    volumes: ["s3:/data"]
    restart: unless-stopped
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1:9000/status"]
      interval: 2s
      timeout: 5s
      retries: 60
  make-bucket:
    image: *seaweedfs
    entrypoint: [sh, -c, 'wget -qO/dev/null "http://s3:8888/buckets/$$0/" || echo "s3.bucket.create -name $$0" | weed shell -master=s3:9333', metrics]
    depends_on:
      s3:
        condition: service_healthy
  # Creates the secret by which the nodes know each other, once.
  make-secret:
    image: *seaweedfs
    user: root
    working_dir: /cluster
    entrypoint:
      - sh
      - -ec
      - |
        test ! -s secret || exit 0
        umask 077
        od -An -v -N32 -tx1 /dev/urandom | tr -d ' \n' >new
        chown 65532 new
        mv new secret
    volumes: ["cluster-secret:/cluster"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    # Retention is short because older data is read from Metrolith.
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=6h]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./majority.yml:/etc/prometheus/majority.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]
    restart: unless-stopped
  alertmanager:
    image: docker.io/prom/alertmanager:v0.28.1
    command: [--config.file=/etc/alertmanager/alertmanager.yml, --storage.path=/alertmanager]
    volumes:
      - ./alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro
      - alertmanager:/alertmanager
    ports: ["127.0.0.1:9093:9093"]
    restart: unless-stopped
  grafana:
    image: docker.io/grafana/grafana:12.1.0
    environment:
      # No login is required, because the port is only published on loopback.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Editor
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/metrolith.json
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    restart: unless-stopped

volumes:
  cluster-secret:
  data-1:
  data-2:
  data-3:
  s3:
  prometheus:
  alertmanager:
  grafana:
