# What the cluster has besides the stack's release.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Namespace, metadata: {name: monitoring}}
  - {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
  - apiVersion: v1
    kind: Node
    metadata: {name: one}
    status: {addresses: [{type: InternalIP, address: 127.0.0.1}], daemonEndpoints: {kubeletEndpoint: {Port: 10250}}}
  # The operator writes these two, and leaves them behind.
  - apiVersion: v1
    kind: Service
    metadata: &kubelets
      name: kubelets
      namespace: kube-system
      labels: {k8s-app: kubelet, app.kubernetes.io/name: kubelet, app.kubernetes.io/managed-by: prometheus-operator}
    spec: {clusterIP: None, ports: [{name: https-metrics, port: 10250}]}
  - apiVersion: v1
    kind: Endpoints
    metadata: *kubelets
    subsets: [{addresses: [{ip: 192.0.2.1, targetRef: {kind: Node, name: one}}], ports: [{name: https-metrics, port: 10250}]}]
  # A Secret that was made from a file ends with a line break.
  - {apiVersion: v1, kind: Secret, metadata: {name: remote, namespace: monitoring}, stringData: {token: "far-away\n"}}
  - apiVersion: v1
    kind: Pod
    metadata: {name: web, namespace: shop, labels: {app: web}}
    spec: {containers: [{name: web, image: web, ports: [{name: http, containerPort: 8080}]}]}
  - apiVersion: monitoring.coreos.com/v1
    kind: PodMonitor
    metadata: {name: web, namespace: shop, labels: {release: kube-prometheus-stack}}
    spec: {selector: {matchLabels: {app: web}}, podMetricsEndpoints: [{port: http}]}
  - apiVersion: monitoring.coreos.com/v1alpha1
    kind: AlertmanagerConfig
    metadata: {name: team, namespace: shop}
    spec: {route: {receiver: chat}, receivers: [{name: chat}]}
  # The stack ignores these two: one lacks its label, and the operator does not watch the namespace of the other.
  - apiVersion: monitoring.coreos.com/v1
    kind: PrometheusRule
    metadata: {name: dormant, namespace: shop}
    spec: &dormant {groups: [{name: dormant, rules: [{alert: Dormant, expr: vector(1)}]}]}
  - apiVersion: monitoring.coreos.com/v1
    kind: PrometheusRule
    metadata: {name: dormant, namespace: default, labels: {release: kube-prometheus-stack}}
    spec: *dormant
