apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.keelfs.io
  labels: {{- include "keelfs.labels" (list . "driver") | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: true
  fsGroupPolicy: None  # the kubelet would change the group of every file, at the start of every pod
  volumeLifecycleModes: [Persistent]
{{- with .Values.storageClass }}
{{- if .enabled }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  labels: {{- include "keelfs.labels" (list $ "driver") | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .isDefault }}
provisioner: csi.keelfs.io
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
mountOptions: {{ toJson .mountOptions }}
parameters:
  volume: {{ quote $.Values.volume.name }}
  {{- range $key, $value := .parameters }}
  {{ $key }}: {{ quote $value }}
  {{- end }}
  {{- range list "provisioner" "controller-expand" "node-stage" }}
  csi.storage.k8s.io/{{ . }}-secret-name: {{ $.Values.storageClass.secret }}
  csi.storage.k8s.io/{{ . }}-secret-namespace: {{ $.Release.Namespace }}
  {{- end }}
{{- end }}
{{- end }}
