{{- $name := .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: general, labels: {release: {{ $name }}}}
spec: {{- .Files.Get "rules.yaml" | nindent 2 }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: kubelet, labels: {release: {{ $name }}}}
spec:
  jobLabel: k8s-app
  attachMetadata: {node: false}
  namespaceSelector: {matchNames: [kube-system]}
  selector: {matchLabels: {app.kubernetes.io/name: kubelet, k8s-app: kubelet}}
  endpoints:
    {{- range list "/metrics" "/metrics/cadvisor" }}
    - port: https-metrics
      scheme: https
      path: {{ . }}
      honorLabels: true
      bearerTokenFile: {{ $.Values.token }}
      tlsConfig: {insecureSkipVerify: true}
      relabelings: [{action: replace, sourceLabels: [__metrics_path__], targetLabel: metrics_path}]
    {{- end }}
  scrapeClass: loopback
{{- if .Values.prometheus.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: Prometheus
metadata: {name: {{ $name }}-prometheus}
spec:
  {{- range list "serviceMonitor" "podMonitor" "probe" "scrapeConfig" "rule" }}
  {{ . }}Selector: {matchLabels: {release: {{ $name }}}}
  {{ . }}NamespaceSelector: {}
  {{- end }}
  additionalScrapeConfigs: {name: jobs, key: additional-scrape-configs.yaml}
  alerting: {alertmanagers: [{namespace: monitoring, name: {{ $name }}-alertmanager, port: http-web, pathPrefix: /, apiVersion: v2}]}
  evaluationInterval: 2s
  externalLabels: {cluster: eu}
  externalUrl: http://{{ $name }}-prometheus.monitoring:9090
  remoteWrite:
    - url: http://127.0.0.1:8080/write
      authorization: {credentials: {name: remote, key: token}}
      queueConfig: {batchSendDeadline: 1s}
      writeRelabelConfigs: [{sourceLabels: [job], regex: "(?P<team>.*)/.*", targetLabel: team, replacement: "${team}"}]
  replicas: 1
  retention: 10d
  routePrefix: /
  # Endpoints cannot have a loopback address. Should theirs become a target, it shows in `up`, but is not contacted.
  scrapeClasses:
    - name: loopback
      relabelings: [{sourceLabels: [__address__], targetLabel: instance}, {targetLabel: __address__, replacement: "127.0.0.1:10250"}]
  scrapeInterval: 2s
  tsdb: {outOfOrderTimeWindow: 0s}
---
apiVersion: v1
kind: Secret
metadata: {name: jobs, labels: {release: {{ $name }}}}
stringData:
  additional-scrape-configs.yaml: |
    - job_name: outside
      static_configs: [{targets: ["127.0.0.1:8080"]}]
{{- end }}
{{- if .Values.alertmanager.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: Alertmanager
metadata: {name: {{ $name }}-alertmanager}
spec: {alertmanagerConfigSelector: {}, alertmanagerConfigNamespaceSelector: {}, replicas: 1, retention: 120h}
---
apiVersion: v1
kind: Secret
metadata: {name: alertmanager-{{ $name }}-alertmanager, labels: {release: {{ $name }}}}
data: {alertmanager.yaml: {{ .Files.Get "alertmanager.yaml" | b64enc }}}
{{- end }}
{{- if .Values.prometheusOperator.enabled }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}-operator}
spec:
  selector: {matchLabels: {app: operator}}
  template:
    metadata: {labels: {app: operator}}
    spec:
      containers:
        - name: operator
          image: operator
          args: [--kubelet-service=kube-system/kubelets, --deny-namespaces=default, --prometheus-config-reloader=reloader]
{{- end }}
