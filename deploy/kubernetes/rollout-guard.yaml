# Makes a rollout wait while a pod is down. The controller of StatefulSets asks no disruption budget, and with
# `podManagementPolicy: Parallel` it does not look at the pods that it has yet to replace.
#
# The API server evaluates this policy once for each pod of the set, as `params`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: metrolith-pods
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}]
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
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}]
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
    objectSelector:
      matchLabels: {app.kubernetes.io/name: metrolith}
