remote_write:
  - url: https://127.0.0.1:9009/api/v1/write
    authorization: {credentials_file: prometheus.token}
    tls_config: {ca_file: ca.crt}
