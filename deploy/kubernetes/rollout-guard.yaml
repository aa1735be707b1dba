# Makes a rollout wait while a pod is down. The controller of StatefulSets asks no disruption budget, and with
# `podManagementPolicy: Parallel` it does not look at the pods that it has yet to replace.
#
# The API server's defaults are written out, or Argo CD and Flux would report them as drift.
#
# The API server evaluates this policy once for each pod of the set, as `params`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: metrolith-pods
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods], scope: "*"}]
  matchConditions:
    - name: asked-by-the-controller
      expression: >-
        request.userInfo.username in
        ['system:serviceaccount:kube-system:statefulset-controller', 'system:kube-controller-manager']
    - name: serving
      expression: >-
        !has(oldObject.metadata.deletionTimestamp) &&
        oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
    - name: not-exempt
      expression: oldObject.metadata.?annotations[?'metrolith/unguarded'].orValue('') != 'true'
  validations:
    - expression: >-
        params.metadata.name == oldObject.metadata.name || !has(params.metadata.deletionTimestamp) &&
        params.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
      messageExpression: >-
        params.metadata.name + ' is down, so stopping ' + oldObject.metadata.name + ' could cost the majority'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: metrolith-pods
spec:
  policyName: metrolith-pods
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: {app.kubernetes.io/name: metrolith}
      matchExpressions: [{key: statefulset.kubernetes.io/pod-name, operator: Exists}]
    parameterNotFoundAction: Allow
  matchResources:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: metrolith}
---
# Only the StatefulSet knows of a pod that is missing. This policy also keeps people from deleting an outdated pod while
# another is down.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: metrolith-count
spec:
  paramKind: {apiVersion: apps/v1, kind: StatefulSet}
  matchConstraints:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods], scope: "*"}]
  matchConditions:
    - name: wanted-by-the-set
      expression: >-
        !has(params.metadata.deletionTimestamp) &&
        oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.uid == params.metadata.uid) &&
        int(oldObject.metadata.name.substring(size(params.metadata.name) + 1)) < params.spec.replicas
    - name: outdated
      expression: >-
        params.metadata.generation != params.status.?observedGeneration.orValue(0) ||
        oldObject.metadata.labels[?'controller-revision-hash'].orValue('') != params.status.?updateRevision.orValue('')
    - name: serving
      expression: >-
        !has(oldObject.metadata.deletionTimestamp) &&
        oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
    - name: not-exempt
      expression: oldObject.metadata.?annotations[?'metrolith/unguarded'].orValue('') != 'true'
  variables:
    # Not `availableReplicas`: a controller that has been refused for a while misses the end of `minReadySeconds`.
    - {name: ready, expression: "params.status.?readyReplicas.orValue(0)"}
  validations:
    - expression: >-
        has(namespaceObject.metadata.deletionTimestamp) ||
        variables.ready >= params.spec.replicas && variables.ready >= params.status.replicas
      messageExpression: >-
        'a pod is down, so stopping ' + oldObject.metadata.name + ' could cost the majority'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: metrolith-count
spec:
  policyName: metrolith-count
  validationActions: [Deny]
  paramRef: {name: metrolith, parameterNotFoundAction: Allow}
  matchResources:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: metrolith}
---
# Refuses fewer replicas while a pod that would go is ready. A node stops being ready when it is removed from its cluster.
# No replicas at all stop the whole cluster, which loses nothing.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: metrolith-replicas
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules:
      # By name, because the object of `kubectl scale` has no labels.
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [metrolith]
        scope: "*"
  matchConditions:
    - name: fewer-but-some
      expression: >-
        object.spec.?replicas.orValue(0) > 0 &&
        (oldObject == null || object.spec.replicas < oldObject.spec.?replicas.orValue(0))
    - name: goes
      expression: int(params.metadata.name.substring(size(object.metadata.name) + 1)) >= object.spec.?replicas.orValue(0)
    - name: not-exempt
      expression: params.metadata.?annotations[?'metrolith/unguarded'].orValue('') != 'true'
  validations:
    - expression: >-
        has(params.metadata.deletionTimestamp) ||
        !params.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
      messageExpression: >-
        params.metadata.name + ' is still a node of the cluster, so fewer replicas could cost the majority. ' +
        'For each pod that goes, run `metrolith cluster drain POD --wait` and `metrolith cluster remove POD`, ' +
        'and wait until it is not ready (docs/guides/kubernetes.md#remove-nodes)'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: metrolith-replicas
spec:
  policyName: metrolith-replicas
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: {app.kubernetes.io/name: metrolith}
      matchExpressions: [{key: statefulset.kubernetes.io/pod-name, operator: Exists}]
    parameterNotFoundAction: Allow
  matchResources:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
