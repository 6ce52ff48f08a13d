{{- if .Values.webhook.enabled }}
{{ include "keelfs.serviceAccount" (list . "webhook") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keelfs-webhook
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [get]}
  - {apiGroups: [""], resources: [limitranges], verbs: [list]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get, list]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  # `patch` is omitted, because its response would reveal any Secret. The policy below restricts these two verbs.
  - {apiGroups: [""], resources: [secrets], verbs: [create, update]}
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [keelfs-webhook]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: keelfs-webhook
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: keelfs-webhook}
subjects:
  - {kind: ServiceAccount, name: keelfs-webhook, namespace: {{ .Release.Namespace }}}
{{- $readable := dict .Release.Namespace (list "keelfs-webhook" .Values.storageClass.secret) }}
{{- range .Values.node.secrets }}
{{- $namespace := contains "/" . | ternary (dir .) $.Release.Namespace }}
{{- $_ := set $readable $namespace (append (get $readable $namespace | default list) (base .)) }}
{{- end }}
{{- range $namespace, $names := $readable }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keelfs-webhook
  namespace: {{ $namespace }}
  labels: {{- include "keelfs.labels" (list $ "webhook") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $names }}, verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keelfs-webhook
  namespace: {{ $namespace }}
  labels: {{- include "keelfs.labels" (list $ "webhook") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: keelfs-webhook}
subjects:
  - {kind: ServiceAccount, name: keelfs-webhook, namespace: {{ $.Release.Namespace }}}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: keelfs-webhook
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [secrets], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: by-the-webhook
      expression: request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:keelfs-webhook"
  validations:
    - expression: >-
        object.type == "keelfs.io/token" && object.metadata.name.startsWith("keelfs-token-")
        || request.operation == "UPDATE" && request.namespace == "{{ .Release.Namespace }}" && request.name == "keelfs-webhook"
      message: the KeelFS webhook may write only tokens and its own certificate
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: keelfs-webhook
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
spec:
  policyName: keelfs-webhook
  validationActions: [Deny]
{{- end }}
