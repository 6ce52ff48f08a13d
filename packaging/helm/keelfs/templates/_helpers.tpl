{{- define "keelfs.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* These three take (list . "COMPONENT"). */}}
{{- define "keelfs.selector" -}}
app.kubernetes.io/name: keelfs
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "keelfs.labels" -}}
{{ include "keelfs.selector" . }}
app.kubernetes.io/instance: {{ (first .).Release.Name }}
{{- end }}

{{- define "keelfs.metadata" -}}
name: keelfs-{{ last . }}
namespace: {{ (first .).Release.Namespace }}
labels: {{- include "keelfs.labels" . | nindent 2 }}
{{- end }}

{{/* The fields of a container's securityContext that the Pod Security Standard "restricted" asks for. */}}
{{- define "keelfs.restricted" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Fields of an unprivileged container of the KeelFS image. */}}
{{- define "keelfs.container" -}}
image: {{ include "keelfs.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- include "keelfs.restricted" . | nindent 2 }}
{{- end }}

{{/* Takes (list . "NAME"...). Returns the named ports of the additional Raft groups as JSON, such as {"admin-2": 7424}. */}}
{{- define "keelfs.groupPorts" -}}
{{- $first := dict "client" 7420 "admin" 7421 "peer" 7422 "metrics" 7620 }}
{{- $ports := dict }}
{{- range $before := untilStep 1 (int (first .).Values.meta.groups) 1 }}
{{- range rest $ }}
{{- $_ := set $ports (printf "%s-%d" . (add1 $before)) (add (get $first .) (mul 3 $before)) }}
{{- end }}
{{- end }}
{{- toJson $ports }}
{{- end }}

{{- define "keelfs.backupStore" -}}
{{ .Values.backup.store | default .Values.store.url }}
{{- end }}

{{/* Returns the values below `site` that the pods and the Jobs read, as JSON. */}}
{{- define "keelfs.site" -}}
{{ omit .Values.site "service" | toRawJson }}
{{- end }}

{{- define "keelfs.bucketKeys" -}}
envFrom: [{{ with .Values.store.secret }}{secretRef: {name: {{ . }}}}{{ end }}]
{{- end }}
