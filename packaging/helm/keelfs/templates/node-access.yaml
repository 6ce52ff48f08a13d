{{- $labels := include "keelfs.labels" (list . "node") }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" "keelfs-node" "namespace" .Release.Namespace) | toJson -}}
{{ include "keelfs.serviceAccount" (list . "node") }}
---
# Mount pods have no rights.
{{ include "keelfs.serviceAccount" (list . "mount") }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keelfs-node
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes, persistentvolumes], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  {{- if .Values.node.kubeletPort }}
  - {apiGroups: [""], resources: [nodes/pods], verbs: [get]}  # not nodes/proxy, which can run commands in every pod
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: keelfs-node
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: keelfs-node}
subjects: {{ $subjects }}
{{- $secrets := dict .Release.Namespace (list .Values.storageClass.secret) }}
{{- range .Values.node.secrets }}
{{- $namespace := contains "/" . | ternary (dir .) $.Release.Namespace }}
{{- $_ := set $secrets $namespace (append (get $secrets $namespace | default list) (base .)) }}
{{- end }}
{{- range $namespace, $names := $secrets }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keelfs-node
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $names }}, verbs: [get]}
  {{- if eq $namespace $.Release.Namespace }}
  - {apiGroups: [""], resources: [pods], verbs: [create, delete, list]}  # list: only while the kubelet does not answer
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keelfs-node
  namespace: {{ $namespace }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: keelfs-node}
subjects: {{ $subjects }}
{{- end }}
{{- if .Values.node.admissionPolicy }}
---
# Without this, the right to create pods would give one compromised node every other node, and every Secret of this namespace.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: keelfs-node
  labels: {{- $labels | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, DELETE], resources: [pods]}
  matchConditions:
    - name: node-plugin
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:keelfs-node'
  variables:
    - {name: deletes, expression: "request.operation == 'DELETE'"}
    - {name: pod, expression: "request.operation == 'DELETE' ? oldObject : object"}
  validations:
    - message: the CSI node plugin may create and delete only mount pods of its own node
      expression: >-
        [variables.pod.spec.?nodeName.orValue('')] == request.userInfo.extra['authentication.kubernetes.io/node-name']
        && variables.pod.metadata.name.startsWith('keelfs-mount-')
    - message: a mount pod cannot have the labels that Services select
      expression: >-
        variables.deletes || object.metadata.?labels.orValue({}).all(key, !key.startsWith('app.kubernetes.io/'))
    - message: a mount pod has one container, and the service account keelfs-mount
      expression: >-
        variables.deletes || (object.spec.serviceAccountName == 'keelfs-mount' && size(object.spec.containers) == 1
        && !has(object.spec.initContainers) && !has(object.spec.resourceClaims))
    - message: a mount pod cannot refer to Secrets or ConfigMaps, except the chart's image.pullSecrets
      expression: >-
        variables.deletes || (
        object.spec.containers.all(one, !has(one.envFrom) && one.?env.orValue([]).all(variable, !has(variable.valueFrom)))
        && object.spec.?imagePullSecrets.orValue([]).all(one, one.name in {{ toJson .Values.image.pullSecrets }}))
    - message: a mount pod has only hostPath and emptyDir volumes, and the claims in the chart's mount.cacheClaims
      expression: >-
        variables.deletes || object.spec.?volumes.orValue([]).all(one, has(one.hostPath) || has(one.emptyDir)
        || one.?persistentVolumeClaim.?claimName.orValue('') in {{ toJson .Values.mount.cacheClaims }})
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: keelfs-node
  labels: {{- $labels | nindent 4 }}
spec:
  policyName: keelfs-node
  validationActions: [Deny]
{{- end }}
