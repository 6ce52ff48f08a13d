{{- $site := .Values.site }}
{{- if and (not .Values.meta.enabled) (or $site.hosts $site.service.enabled $site.mirrors $site.mirrorName) }}
{{- fail "the values below site are for the chart's own metadata cluster: set meta.enabled, or remove them" }}
{{- end }}
{{- if .Values.meta.enabled }}
{{- $replicas := int .Values.meta.replicas }}
{{- if and (or $site.hosts $site.mirrors $site.mirrorName $site.rebuild) (ne (len $site.hosts) $replicas) }}
{{- fail (printf "site.hosts needs %d entries: the address at which other sites reach each metadata pod" $replicas) }}
{{- end }}
{{- if hasKey $site.mirrors $site.mirrorName }}
{{- fail "a site cannot be its own mirror: site.mirrors belongs in the values of the first site, and site.mirrorName in those of the other" }}
{{- end }}
{{- $hosts := $site.hosts }}
{{- range $site.mirrors }}{{ $hosts = concat $hosts .hosts }}{{ end }}
{{- if ne (len $hosts) (len (uniq $hosts)) }}
{{- fail "site.hosts and site.mirrors name the same host: each metadata pod of each site needs its own" }}
{{- end }}
# Read by the pods while they start. Arguments would not work: a rolling update does not replace a waiting pod.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "keelfs.metadata" (list . "site") | nindent 2 }}
data:
  values.json: {{ include "keelfs.site" . | quote }}
{{- range $number := $site.service.enabled | ternary (until $replicas) list }}
{{- $service := omit $site.service "enabled" | toJson }}
{{- if $site.hosts }}
{{- $service = replace "{host}" (index $site.hosts $number) $service }}
{{- else if contains "{host}" $service }}
{{- fail "site.service uses {host}, but site.hosts is empty" }}
{{- end }}
{{- $service = fromJson $service }}
---
# Lets other sites reach one pod. Raft's port is not among its ports.
apiVersion: v1
kind: Service
metadata:
  name: keelfs-site-{{ $number }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "keelfs.labels" (list $ "site") | nindent 4 }}
  annotations: {{ toJson $service.annotations }}
spec:
  {{- merge $service.spec (dict "publishNotReadyAddresses" true) | toYaml | nindent 2 }}
  selector:
    {{- include "keelfs.selector" (list $ "meta") | nindent 4 }}
    statefulset.kubernetes.io/pod-name: keelfs-meta-{{ $number }}
  ports:
    - {name: client, port: 7420}
    - {name: admin, port: 7421}
    {{- range $name, $port := include "keelfs.groupPorts" (list $ "client" "admin") | fromJson }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
{{- end }}
{{- end }}
