{{/* The job for pods with the usual prometheus.io annotations. */}}
{{- define "metrolith.podJob" -}}
job_name: kubernetes-pods
fallback_scrape_protocol: PrometheusText0.0.4
kubernetes_sd_configs:
  - role: pod
    {{- with .Values.scraping.namespaces }}
    namespaces: {names: {{ toJson . }}}
    {{- end }}
relabel_configs:
  - {action: keep, source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scrape], regex: "true"}
  - {action: keep, source_labels: [__meta_kubernetes_pod_phase], regex: Running}
  - {source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scheme], regex: "(https?)", target_label: __scheme__}
  - {source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_path], regex: "(.+)", target_label: __metrics_path__}
  - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
    regex: '([\d.]+);(\d+)'
    replacement: "$1:$2"
    target_label: __address__
  - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
    regex: '([^;]*:[^;]*);(\d+)'
    replacement: "[$1]:$2"
    target_label: __address__
  - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
  - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
  - {source_labels: [__meta_kubernetes_pod_node_name], target_label: node}
  {{- /* The shipped alerts select this job, whatever the release is called. */}}
  - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_app_kubernetes_io_name]
    regex: {{ printf "%s;%s(-querier)?" .Release.Namespace (include "metrolith.name" .) | quote }}
    replacement: metrolith
    target_label: job
{{- end }}
