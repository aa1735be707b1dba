# kubectl apply -k deploy/kubernetes -n NAMESPACE
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
# The ConfigMap's name includes a content hash, so a change triggers a rolling restart.
configMapGenerator:
  - name: metrolith
    files: [metrolith.yaml]
images:
  - name: metrolith
    newName: registry.example.org/metrolith
    newTag: 0.2.0
