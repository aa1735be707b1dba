# The targets that the operator gives Prometheus for the chart's objects, written by hand.
global: {scrape_interval: 2s, evaluation_interval: 2s}
rule_files: [chart/rules.yaml]
scrape_configs:
  - job_name: kubelet
    scheme: https
    tls_config: {insecure_skip_verify: true}
    static_configs:
      - targets: ["127.0.0.1:10250"]
        labels: {metrics_path: /metrics, endpoint: https-metrics, namespace: kube-system, node: one, service: kubelets}
      - targets: ["127.0.0.1:10250"]
        labels: {metrics_path: /metrics/cadvisor, endpoint: https-metrics, namespace: kube-system, node: one, service: kubelets}
  - job_name: shop/web
    static_configs: [{targets: ["127.0.0.1:8080"], labels: {container: web, endpoint: http, namespace: shop, pod: web}}]
  - job_name: outside
    static_configs: [{targets: ["127.0.0.1:8080"]}]
