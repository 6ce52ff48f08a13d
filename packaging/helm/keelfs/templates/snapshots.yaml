{{- if .Values.snapshotClass.enabled }}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.storageClass.name }}
  labels: {{- include "keelfs.labels" (list . "snapshots") | nindent 4 }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"  # among the classes of this driver
driver: csi.keelfs.io
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
parameters:
  {{- range list "snapshotter" "snapshotter-list" }}
  csi.storage.k8s.io/{{ . }}-secret-name: {{ $.Values.storageClass.secret }}
  csi.storage.k8s.io/{{ . }}-secret-namespace: {{ $.Release.Namespace }}
  {{- end }}
{{- end }}
