{{- $labels := include "keelfs.labels" (list . "controller") }}
{{- with .Values.controller }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: keelfs-controller
  namespace: {{ $.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .replicas }}
  selector:
    matchLabels: {{- include "keelfs.selector" (list $ "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "keelfs.podDefaults" $ | nindent 6 }}
      serviceAccountName: keelfs-controller
      priorityClassName: {{ quote .priorityClassName }}
      nodeSelector: {{ toJson .nodeSelector }}
      tolerations: {{ toJson .tolerations }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{- include "keelfs.selector" (list $ "controller") | nindent 14 }}
      containers:
        - name: controller
          {{- include "keelfs.container" $ | nindent 10 }}
          args:
            - csi
            - controller
            - --check-interval={{ .checkInterval }}
            {{- if not .builtin }}
            - --no-builtin
            {{- else if include "keelfs.bindsSnapshots" $ }}
            - --bind-snapshots
            {{- end }}
            {{- if $.Values.topologyKeys }}
            - --topology
            {{- end }}
          resources: {{ toJson .resources }}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- range .extraContainers }}
        - {{ toJson . }}
        {{- end }}
      volumes: [{name: socket, emptyDir: {}}]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keelfs-controller
  namespace: {{ $.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keelfs-controller
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [patch]}
  {{- if include "keelfs.bindsSnapshots" $ }}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [create, delete]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots/status], verbs: [patch]}
  {{- end }}
  {{- if .secretsInAllNamespaces }}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
  {{- end }}
  {{- if not .builtin }}
  # The standard sidecars need these too.
  - {apiGroups: [""], resources: [persistentvolumes, persistentvolumeclaims], verbs: [update, patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, update, patch]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents, volumesnapshotcontents/status], verbs: [update]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keelfs-controller
  namespace: {{ $.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], verbs: [get, list, watch, create, delete]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
{{- range list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata:
  name: keelfs-controller
  {{- if eq . "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ . }}, name: keelfs-controller}
subjects: [{kind: ServiceAccount, name: keelfs-controller, namespace: {{ $.Release.Namespace }}}]
{{- end }}
{{- end }}
