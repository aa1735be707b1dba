# The options that every_option.yaml excludes, or that an upgrade cannot change.
serviceAccountName: existing
storage: {size: 10Gi, className: fast}
scraping: {enabled: true, namespaces: [default, kube-public], annotatedPods: false}
podSecurityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
rollout: {guard: false, manual: true}
clusterSecret: own
web: {gatewayAuthenticates: true}
certificate: {enabled: true, issuerRef: {kind: ClusterIssuer, name: internal}, dnsNames: [metrics.test]}
