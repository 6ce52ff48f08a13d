{{- define "keelfs.controller" }}
{{- /* The standard sidecars, with their own flags. The driver gives one namespace at most half of the provisioner's workers. */}}
{{- $sidecars := dict "resizer" (list "--handle-volume-inuse-error=false") }}
{{- $_ := set $sidecars "provisioner" (list "--worker-threads=100" "--extra-create-metadata" "--controller-publish-readonly" "--immediate-topology=false") }}
{{- if .Values.sidecars.snapshotter.enabled }}
{{- $_ = set $sidecars "snapshotter" (list "--worker-threads=100" "--extra-create-metadata") }}
{{- end }}
{{- with .Values.controller }}
apiVersion: apps/v1
kind: Deployment
spec:
  replicas: {{ .replicas }}
  template:
    metadata:
      annotations:
        {{- /* A change restarts the provisioner. It cleans up after failed restores only if the CRDs existed at its start. */}}
        keelfs.io/snapshot-class: {{ quote $.Values.snapshotClass.enabled }}
    spec:
      serviceAccountName: keelfs-controller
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
            {{- if $.Values.topologyKeys }}
            - --topology
            {{- end }}
          resources: {{ toJson .resources }}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- range $name, $flags := $sidecars }}
        {{- with get $.Values.sidecars $name }}
        - name: {{ $name }}
          image: {{ .image }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --leader-election-namespace={{ $.Release.Namespace }}
            - --timeout=60s
            - --retry-interval-max=60s
            - --kube-api-qps=100  # the default of 5 would let a burst of claims delay all others
            - --kube-api-burst=200
            {{- range concat $flags .extraArgs }}
            - {{ . }}
            {{- end }}
          securityContext:  # run as the socket's owner
            {{- include "keelfs.restricted" $ | nindent 12 }}
          resources: {{ toJson .resources }}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
        {{- end }}
      volumes: [{name: socket, emptyDir: {}}]
{{- end }}
{{- end }}

{{- $labels := include "keelfs.labels" (list . "controller") }}
{{- with .Values.controller }}
{{ include "keelfs.workload" (list $ "controller") }}
---
{{ include "keelfs.serviceAccount" (list $ "controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keelfs-controller
  labels: {{- $labels | nindent 4 }}
rules:
  # What the standard sidecars require. The driver itself only lists volumes and claims, and reports the claims' health.
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  {{- if .secretsInAllNamespaces }}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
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
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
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
