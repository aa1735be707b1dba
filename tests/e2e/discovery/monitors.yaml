# Objects of the namespace shop, and the jobs that the operator's source prescribes for them, written by hand.
# PROXY stands for the test, so that no target is contacted.
objects:
  ServiceMonitor:
    selector: {matchLabels: {app.kubernetes.io/name: store}, matchExpressions: [{key: hidden, operator: DoesNotExist}]}
    jobLabel: app.kubernetes.io/name
    targetLabels: [app.kubernetes.io/name]
    podTargetLabels: [tier]
    endpoints:
    - port: web
      path: /metrics/cadvisor
      interval: 2s
      honorLabels: true
      proxyUrl: PROXY
      authorization: {credentials: {name: login, key: token}}
      relabelings: [{action: Replace, sourceLabels: [__metrics_path__], targetLabel: metrics_path}]
  PodMonitor:
    namespaceSelector: {any: true}
    selector: {matchExpressions: [{key: tier, operator: In, values: [front, back]}]}
    podMetricsEndpoints: [{targetPort: 8080, params: {someName: [x]}, proxyUrl: PROXY}]
  Probe:
    jobName: outside
    module: http_2xx
    prober: {url: "blackbox.test:9115", proxyUrl: PROXY}
    targets: {ingress: {selector: {matchLabels: {a: b}}}}
  ScrapeConfig:
    jobName: kubelet
    scheme: HTTPS
    proxyUrl: PROXY
    kubernetesSDConfigs: [{role: Node}]
    staticConfigs: [{targets: ["a.test:1"], labels: {camelCase: stays}}]
  PrometheusRule:
    groups: [{name: g, interval: 1s, partial_response_strategy: warn, rules: [{record: answer, expr: 42}]}]
scrape_configs:
- job_name: serviceMonitor/shop/m/0
  metrics_path: /metrics/cadvisor
  scrape_interval: 2s
  proxy_url: PROXY
  kubernetes_sd_configs: [{role: endpoints, kubeconfig_file: kubeconfig, namespaces: {names: [shop]}}]
  relabel_configs:
  - {action: keep, source_labels: [__meta_kubernetes_service_label_app_kubernetes_io_name, __meta_kubernetes_service_labelpresent_app_kubernetes_io_name], regex: (store);true}
  - {action: drop, source_labels: [__meta_kubernetes_service_labelpresent_hidden], regex: "true"}
  - {action: keep, source_labels: [__meta_kubernetes_endpoint_port_name], regex: web}
  - {source_labels: &target [__meta_kubernetes_endpoint_address_target_kind, __meta_kubernetes_endpoint_address_target_name], regex: Node;(.*), target_label: node}
  - {source_labels: *target, regex: Pod;(.*), target_label: pod}
  - &namespace {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
  - {source_labels: [__meta_kubernetes_service_name], target_label: service}
  - &pod {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
  - &container {source_labels: [__meta_kubernetes_pod_container_name], target_label: container}
  - &running {action: drop, source_labels: [__meta_kubernetes_pod_phase], regex: (Failed|Succeeded)}
  - {source_labels: [__meta_kubernetes_service_label_app_kubernetes_io_name], regex: (.+), target_label: app_kubernetes_io_name}
  - {source_labels: [__meta_kubernetes_pod_label_tier], regex: (.+), target_label: tier}
  - {source_labels: [__meta_kubernetes_service_name], target_label: job}
  - {source_labels: [__meta_kubernetes_service_label_app_kubernetes_io_name], regex: (.+), target_label: job}
  - {target_label: endpoint, replacement: web}
  - {source_labels: [__metrics_path__], target_label: metrics_path}
- job_name: podMonitor/shop/m/0
  params: {someName: [x]}
  proxy_url: PROXY
  kubernetes_sd_configs: [{role: pod, kubeconfig_file: kubeconfig}]
  relabel_configs:
  - *running
  - {action: keep, source_labels: [__meta_kubernetes_pod_label_tier, __meta_kubernetes_pod_labelpresent_tier], regex: (front|back);true}
  - {action: keep, source_labels: [__meta_kubernetes_pod_container_port_number], regex: "8080"}
  - *namespace
  - *container
  - *pod
  - {target_label: job, replacement: shop/m}
  - {target_label: endpoint, replacement: "8080"}
- job_name: probe/shop/m
  metrics_path: /probe
  params: {module: [http_2xx]}
  proxy_url: PROXY
  kubernetes_sd_configs: [{role: ingress, kubeconfig_file: kubeconfig, namespaces: {names: [shop]}}]
  relabel_configs:
  - {target_label: job, replacement: outside}
  - {action: keep, source_labels: [__meta_kubernetes_ingress_label_a, __meta_kubernetes_ingress_labelpresent_a], regex: (b);true}
  - {source_labels: [__meta_kubernetes_ingress_scheme, __address__, __meta_kubernetes_ingress_path], regex: (.+);(.+);(.+), target_label: __param_target, replacement: "${1}://${2}${3}"}
  - *namespace
  - {source_labels: [__meta_kubernetes_ingress_name], target_label: ingress}
  - {source_labels: [__param_target], target_label: instance}
  - {target_label: __address__, replacement: "blackbox.test:9115"}
- job_name: scrapeConfig/shop/m
  scheme: https
  proxy_url: PROXY
  kubernetes_sd_configs: [{role: node, kubeconfig_file: kubeconfig}]
  static_configs: [{targets: ["a.test:1"], labels: {camelCase: stays}}]
  relabel_configs: [{target_label: job, replacement: kubelet}]
