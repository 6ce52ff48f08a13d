{{- if .Values.webhook.enabled }}
{{- $webhook := .Values.webhook }}
# The webhook writes its certificate into this Secret, and into the configuration below.
apiVersion: v1
kind: Secret
metadata:
  name: keelfs-webhook
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: keelfs-webhook
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
webhooks:
  {{- range list "pod" "namespace" }}
  - name: {{ . }}.sidecar.keelfs.io
    admissionReviewVersions: [v1]
    clientConfig:
      service: {name: keelfs-webhook, namespace: {{ $.Release.Namespace }}, path: /mutate}
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    matchConditions:
      - name: has-claims
        expression: has(object.spec.volumes) && object.spec.volumes.exists(v, has(v.persistentVolumeClaim) || has(v.ephemeral))
    sideEffects: None
    reinvocationPolicy: IfNeeded
    timeoutSeconds: 10
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, {{ $.Release.Namespace }}]}
        {{- if eq . "namespace" }}
        - {key: keelfs.io/sidecar, operator: In, values: ["true"]}
    objectSelector:
      matchExpressions:
        - {key: keelfs.io/sidecar, operator: NotIn, values: ["true", "false"]}
    failurePolicy: Ignore  # these pods may have nothing to do with KeelFS
    {{- else }}
    objectSelector:
      matchLabels: {keelfs.io/sidecar: "true"}
    failurePolicy: Fail
    {{- end }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: keelfs-webhook
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
spec:
  selector: {{- include "keelfs.selector" (list . "webhook") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: {{ $webhook.port }}}
---
{{ include "keelfs.workload" (list . "webhook") }}
{{- if gt (int $webhook.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keelfs-webhook
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "webhook") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "keelfs.selector" (list . "webhook") | nindent 6 }}
{{- end }}
{{- end }}

{{- define "keelfs.webhook" }}
{{- $webhook := .Values.webhook }}
apiVersion: apps/v1
kind: Deployment
spec:
  replicas: {{ $webhook.replicas }}
  template:
    spec:
      serviceAccountName: keelfs-webhook
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "keelfs.selector" (list . "webhook") | nindent 14 }}
      containers:
        - name: webhook
          {{- include "keelfs.container" . | nindent 10 }}
          args:
            - csi
            - webhook
            - --image={{ include "keelfs.image" . }}
            - --pull-policy={{ .Values.image.pullPolicy }}
            - --token-ttl={{ $webhook.tokenTtl }}
            - --listen=0.0.0.0:{{ $webhook.port }}
            {{- $sidecar := pick (include "keelfs.options" (list . "sidecar") | fromJson) "env" "volumes" "volumeMounts" }}
            - {{ print "--additions=" (toJson $sidecar | replace "$" "$$") | toJson }}
            {{- range $name, $value := $webhook.defaults }}
            - --default={{ $name }}={{ $value }}
            {{- end }}
          ports:
            - {name: webhook, containerPort: {{ $webhook.port }}}
          lifecycle:
            preStop: {exec: {command: [sleep, "3"]}}  # until the API servers have stopped calling this pod
          resources: {{ toJson $webhook.resources }}
{{- end }}
