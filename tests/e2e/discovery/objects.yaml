# Objects by collection, in the order of creation.
/api/v1/namespaces:
- metadata: {name: shop, labels: {team: sales}}
/api/v1/nodes:
- metadata: {name: n1, labels: {node-role.kubernetes.io/edge: ""}}
  spec: {providerID: "lab://1"}
  status:
    addresses:
    - {type: Hostname, address: localhost}
    - {type: InternalIP, address: 127.0.1.1}
    - {type: InternalIP, address: 127.0.1.2}
    conditions: [{type: Ready, status: "True"}]
    daemonEndpoints: {kubeletEndpoint: {Port: 10250}}
- metadata: {name: without-address}
/apis/apps/v1/namespaces/shop/replicasets:
- metadata:
    name: web-abc
    ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: a, controller: true}]
  spec:
    selector: {matchLabels: {tier: front}}
    template: {metadata: {labels: {tier: front}}, spec: {containers: [{name: c, image: i}]}}
/apis/batch/v1/namespaces/shop/jobs:
- metadata:
    name: report-1
    ownerReferences: [{apiVersion: batch/v1, kind: CronJob, name: report, uid: b, controller: true}]
  spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}
/api/v1/namespaces/shop/pods:
- metadata:
    name: web-1
    labels: {tier: front}
    annotations: {prometheus.io/scrape: "true"}
    ownerReferences:
    - {apiVersion: v1, kind: ConfigMap, name: other, uid: c}
    - {apiVersion: apps/v1, kind: ReplicaSet, name: web-abc, uid: d, controller: true}
  spec:
    nodeName: n1
    initContainers: [{name: proxy, image: "proxy:1", ports: [{containerPort: 9000, protocol: UDP}]}]
    containers:
    - {name: app, image: "app:1", ports: [{name: http, containerPort: 8080}]}
    - {name: logs, image: "logs:1"}
  status:
    phase: Running
    podIP: 127.0.2.1
    hostIP: 127.0.1.1
    conditions: [{type: Ready, status: "True"}]
    containerStatuses: [{name: app, containerID: "cri://1"}]
    initContainerStatuses: [{name: proxy, containerID: "cri://2"}]
- metadata:
    name: report-1-a
    ownerReferences: [{apiVersion: batch/v1, kind: Job, name: report-1, uid: e, controller: true}]
  spec:
    nodeName: n1
    containers: [{name: a, image: i, ports: [{containerPort: 1}]}, {name: b, image: i}]
  status: {podIP: "::1"}
- metadata: {name: pending}
  spec: {containers: [{name: c, image: i, ports: [{containerPort: 1}]}]}
/api/v1/namespaces/default/pods:
- metadata: {name: elsewhere, labels: {tier: front}}
  spec: {containers: [{name: c, image: i}]}
  status: {podIP: 127.0.2.3}
/api/v1/namespaces/shop/services:
- metadata: {name: web, annotations: {a.b/c: d}}
  spec: {clusterIP: 127.1.0.10, ports: [{name: web, port: 80, targetPort: http}, {name: dns, port: 53, protocol: UDP}]}
- metadata: {name: alias}
  spec: {type: ExternalName, externalName: localhost, ports: [{port: 1}]}
- metadata: {name: front}
  spec: {type: LoadBalancer, clusterIP: 127.1.0.11, loadBalancerIP: 127.0.3.1, ports: [{port: 443}]}
# The API server refuses endpoints on loopback, so these have addresses that are reserved for documentation.
/api/v1/namespaces/shop/endpoints:
- metadata: {name: web, labels: {a: b}}
  subsets:
  - addresses:
    - {ip: 192.0.2.1, hostname: h, nodeName: n1, targetRef: {kind: Pod, namespace: shop, name: web-1}}
    - {ip: 192.0.2.2, targetRef: {kind: Node, name: n1}}
    notReadyAddresses: [{ip: 192.0.2.3, targetRef: {kind: Pod, namespace: shop, name: pending}}]
    ports: [{name: web, port: 8080}]
- metadata: {name: empty}
/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices:
- metadata: {name: web-x, labels: {kubernetes.io/service-name: web}}
  addressType: IPv4
  endpoints:
  - addresses: [192.0.2.1]
    conditions: {ready: true, serving: true, terminating: false}
    hostname: h
    nodeName: n1
    zone: z
    targetRef: {kind: Pod, namespace: shop, name: web-1}
  - {addresses: [192.0.2.2], targetRef: {kind: Pod, namespace: shop, name: gone}}
  ports: [{name: web, port: 8080, appProtocol: http}, {name: all}]
- {metadata: {name: empty}, addressType: IPv6}
/apis/networking.k8s.io/v1/namespaces/shop/ingresses:
- metadata: {name: web, labels: {a: b}}
  spec:
    ingressClassName: edge
    tls: [{hosts: ["*.shop.test"]}]
    rules:
    - host: www.shop.test
      http:
        paths:
        - {path: /cart, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}
        - {pathType: ImplementationSpecific, backend: {service: {name: web, port: {number: 80}}}}
    - host: a.b.shop.test
/apis/rbac.authorization.k8s.io/v1/clusterroles:
- {metadata: {name: pods}, rules: [{apiGroups: [""], resources: [pods], verbs: [list, watch]}]}
/apis/rbac.authorization.k8s.io/v1/clusterrolebindings:
- {metadata: {name: pods}, roleRef: {kind: ClusterRole, name: pods}}
/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings:
- {metadata: {name: pods}, roleRef: {kind: ClusterRole, name: pods}, subjects: [{kind: User, name: guest}]}
