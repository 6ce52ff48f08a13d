{{- $labels := include "keelfs.labels" (list . "node") }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" "keelfs-node" "namespace" .Release.Namespace) | toJson -}}
{{ include "keelfs.serviceAccount" (list . "node") }}
---
# Mount pods have no API permissions.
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
  - {apiGroups: [""], resources: [pods], verbs: [create, delete, get, list]}  # list: only while the kubelet does not answer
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
{{- $named := include "keelfs.namedByMounts" . | fromJson }}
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
  # The policy sees a pod after service accounts and webhooks have changed it. So it forbids only what gives access.
  variables:
    - {name: deletes, expression: "request.operation == 'DELETE'"}
    - {name: pod, expression: "dyn(request.operation == 'DELETE' ? oldObject : object)"}
    - {name: spec, expression: variables.pod.spec}
    - {name: node, expression: "request.userInfo.extra['authentication.kubernetes.io/node-name']"}
    - name: terms
      expression: variables.spec.?affinity.?nodeAffinity.?requiredDuringSchedulingIgnoredDuringExecution.?nodeSelectorTerms.orValue([])
    - {name: containers, expression: "variables.spec.containers + variables.spec.?initContainers.orValue([])"}
    - {name: volumes, expression: "variables.spec.?volumes.orValue([])"}
    - {name: secrets, expression: {{ concat (get $secrets .Release.Namespace) .Values.image.pullSecrets $named.secret | toJson | quote }}}
    # The API server notes which fields the caller has written, before it adds others. With forged entries, the
    # caller could push out its own, so there must be only one.
    - {name: written, expression: "variables.pod.metadata.?managedFields.orValue([]).map(one, one.fieldsV1[?'f:spec'].orValue({}))"}
  validations:
    - message: the CSI node plugin may create and delete only mount pods of its own node
      expression: >-
        (has(variables.spec.nodeName) ? [variables.spec.nodeName] == variables.node : size(variables.terms) > 0
        && variables.terms.all(term, term.?matchFields.orValue([]).exists(one, one.operator == 'In' && one.values == variables.node)))
        && (variables.pod.metadata.name.startsWith('keelfs-mount-')
        || variables.deletes && variables.pod.metadata.name.startsWith('keelfs-placeholder-'))
    - message: a mount pod cannot have the label app.kubernetes.io/name=keelfs, which Services select
      expression: variables.deletes || variables.pod.metadata.?labels[?'app.kubernetes.io/name'].orValue('') != 'keelfs'
    - message: a mount pod has the service account keelfs-mount, and claims no devices
      expression: variables.deletes || (variables.spec.serviceAccountName == 'keelfs-mount' && !has(variables.spec.resourceClaims))
    - message: a mount pod can use only the Secrets in the chart's values node.secrets and image.pullSecrets; list the one that it needs
      expression: >-
        variables.deletes || (variables.containers.all(one,
        one.?envFrom.orValue([]).all(from, !has(from.secretRef) || from.secretRef.name in variables.secrets)
        && one.?env.orValue([]).all(variable, !variable.?valueFrom.?secretKeyRef.hasValue() || variable.valueFrom.secretKeyRef.name in variables.secrets))
        && variables.volumes.all(one, (!has(one.secret) || one.secret.secretName in variables.secrets)
        && one.?projected.?sources.orValue([]).all(from, !has(from.secret) || from.secret.name in variables.secrets)
        && !one.?csi.?nodePublishSecretRef.hasValue())
        && variables.spec.?imagePullSecrets.orValue([]).all(one, one.name in variables.secrets || size(variables.written) == 1
        && variables.written.all(fields, !(('k:{"name":"' + one.name + '"}') in fields[?'f:imagePullSecrets'].orValue({})))))
    - message: a mount pod can use no storage but the node's, and the claims in the chart's value mount.cacheClaims
      expression: >-
        variables.deletes || variables.volumes.all(one, has(one.hostPath) || has(one.emptyDir) || has(one.configMap) || has(one.secret)
        || has(one.projected) || has(one.downwardAPI) || has(one.csi) || has(one.image)
        || one.?persistentVolumeClaim.?claimName.orValue('') in {{ toJson $named.persistentVolumeClaim }})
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
