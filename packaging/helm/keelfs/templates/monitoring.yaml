{{- $monitor := .Values.podMonitor }}
{{- if $monitor.enabled }}
{{- $parts := dict "matchLabels" (dict "app.kubernetes.io/name" "keelfs") }}
{{- $mounts := dict "matchExpressions" (list (dict "key" "keelfs.io/mount" "operator" "Exists")) }}
{{- range $name, $selector := dict "keelfs" $parts "keelfs-mount" $mounts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{ merge (include "keelfs.labels" (list $ "monitoring") | fromYaml) $monitor.labels | toJson }}
spec:
  selector: {{ toJson $selector }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ $monitor.interval }}
      relabelings:  # the alerts and the board expect the job keelfs for the metadata servers, with their cluster and node
        - {action: replace, targetLabel: cluster, replacement: {{ quote $monitor.cluster }}}
        - {action: replace, targetLabel: job, replacement: {{ $name }}}
        {{- if eq $name "keelfs" }}
        - {action: replace, targetLabel: job, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], replacement: keelfs-$1}
        - {action: replace, targetLabel: job, sourceLabels: [job], regex: keelfs-meta, replacement: keelfs}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name], regex: (keelfs-meta-.*)}
        {{- with include "keelfs.groupPorts" (list $ "metrics") | fromJson }}
        - {action: replace, targetLabel: group, sourceLabels: [job], regex: keelfs, replacement: "1"}
    {{- range $port, $_ := . }}
    - port: {{ $port }}
      interval: {{ $monitor.interval }}
      relabelings:
        - {action: replace, targetLabel: cluster, replacement: {{ quote $monitor.cluster }}}
        - {action: replace, targetLabel: job, replacement: keelfs}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name]}
        - {action: replace, targetLabel: group, replacement: {{ trimPrefix "metrics-" $port | quote }}}
    {{- end }}
        {{- end }}
        {{- end }}
{{- end }}
{{- end }}
