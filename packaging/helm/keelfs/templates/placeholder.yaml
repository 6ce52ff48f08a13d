{{- range $name, $value := dict "mount" 1000000000 "placeholder" 999999999 }}
---
# These pods get their node's next free slot before any application, but never preempt one.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: keelfs-{{ $name }}
  labels: {{- include "keelfs.labels" (list $ $name) | nindent 4 }}
value: {{ $value }}
preemptionPolicy: Never
{{- end }}
{{- if .Values.placeholder.enabled }}
{{- $this := list . "placeholder" }}
{{- $node := include "keelfs.options" (list . "node") | fromJson }}
---
# The node plugin deletes its node's pod when a mount pod does not fit. The template names no version of KeelFS, because an
# update would give up the slot just when the mounts need it.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "keelfs.metadata" $this | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "keelfs.selector" $this | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels: {{ merge (include "keelfs.labels" $this | fromYaml) $node.podLabels | toJson }}
      annotations: {{ toJson $node.podAnnotations }}
    spec:
      priorityClassName: keelfs-placeholder
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $node.nodeSelector | toJson }}
      # Otherwise it would take the slot of a node plugin that is being replaced, and the new one would preempt an application.
      {{- $beside := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "keelfs.selector" (list . "node") | fromYaml)) }}
      affinity: {{ merge (dict "podAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $beside))) $node.affinity | toJson }}
      tolerations: {{ toJson $node.tolerations }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 0
      imagePullSecrets: [{{ range .Values.image.pullSecrets }}{name: {{ . }}}, {{ end }}]
      containers:
        - name: placeholder
          image: {{ .Values.placeholder.image }}
          resources: {{ toJson .Values.placeholder.resources }}
          securityContext:
            {{- include "keelfs.restricted" . | nindent 12 }}
{{- end }}
