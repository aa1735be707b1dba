# kubectl apply -k deploy/kubernetes -n NAMESPACE
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - rollout-guard.yaml
  - cluster-secret.yaml
  - services.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
# The ConfigMap keeps its name, so a change restarts nothing: the nodes reload it.
configMapGenerator:
  - name: metrolith
    files: [metrolith.yaml]
    options: {disableNameSuffixHash: true}
images:
  - name: metrolith
    newName: registry.example.org/metrolith
    newTag: 0.4.0
