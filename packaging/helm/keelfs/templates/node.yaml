{{- $settings := pick .Values.mount "mountOptions" "rules" "cacheDirs" }}
{{- $_ := set $settings "parameters" (merge (dict) .Values.mount.parameters (dict "mountImage" (include "keelfs.image" .))) }}
{{- $options := pick (include "keelfs.options" (list . "mount") | fromJson) "podLabels" "podAnnotations" "env" "volumes" "volumeMounts" "hostNetwork" }}
{{- if .Values.mount.metrics }}
{{- if $options.hostNetwork }}{{ fail "mount pods with hostNetwork would all need the same port for metrics: set mount.metrics or mount.hostNetwork to false" }}{{ end }}
{{- $_ = set $options "metricsPort" 7424 }}
{{- $_ = merge $options.podAnnotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "7424") }}
{{- end }}
{{- $_ = set $settings "podOptions" $options }}
{{- $_ = set $settings "imagePullSecrets" .Values.image.pullSecrets }}
{{- $_ = set $settings "priorityClassName" .Values.mount.priorityClassName -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: keelfs-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "node") | nindent 4 }}
data:
  settings.json: |
    {{- toPrettyJson $settings | nindent 4 }}
---
{{- define "keelfs.node" }}
{{- $plugin := printf "%s/plugins/csi.keelfs.io" .Values.node.kubeletDir }}
apiVersion: apps/v1
kind: DaemonSet
spec:
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}  # mounts survive the update. Two plugin pods must never run on one node at once
  template:
    spec:
      serviceAccountName: keelfs-node
      hostPID: true  # the kernel reports callers' PIDs in the PID namespace of the mounting process
      nodeSelector: {kubernetes.io/os: linux}
      initContainers:
        - {{- include "keelfs.kubeletCheck" . | nindent 10 }}
      containers:
        - name: node
          image: {{ include "keelfs.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - csi
            - node
            - --node=$(NODE)
            - --pod-uid=$(POD_UID)
            - --settings=/etc/keelfs-node/settings.json
            - --kubelet-dir={{ .Values.node.kubeletDir }}
            {{- with .Values.node.kubeletPort }}
            - --kubelet-host=$(NODE_IP)
            - --kubelet-port={{ . }}
            {{- end }}
            {{- range .Values.topologyKeys }}
            - --topology-key={{ . }}
            {{- end }}
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - {name: settings, mountPath: /etc/keelfs-node, readOnly: true}
            - {name: kubelet, mountPath: {{ .Values.node.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: keys, mountPath: /run/keelfs-csi}
            {{- range $number, $path := .Values.mount.cacheDirs }}
            - {name: cache-{{ $number }}, mountPath: {{ quote $path }}}
            {{- end }}
        {{- with .Values.sidecars.registrar }}
        - name: registrar
          image: {{ .image }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $plugin }}/csi.sock
            - --timeout=30s  # the default of 1s is too short on a busy node
            {{- range .extraArgs }}
            - {{ . }}
            {{- end }}
          securityContext:  # root owns both directories, and SELinux keeps ordinary containers from a privileged one's socket
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seLinuxOptions: {type: spc_t}
          resources: {{ toJson .resources }}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registry, mountPath: /registration}
        {{- end }}
      volumes:
        - {name: settings, configMap: {name: keelfs-node}}
        - {name: kubelet, hostPath: {path: {{ .Values.node.kubeletDir }}, type: Directory}}
        - {name: keys, hostPath: {path: /run/keelfs-csi, type: DirectoryOrCreate}}
        {{- range $number, $path := .Values.mount.cacheDirs }}
        - {name: cache-{{ $number }}, hostPath: {path: {{ quote $path }}, type: DirectoryOrCreate}}
        {{- end }}
        - {name: plugin, hostPath: {path: {{ $plugin }}, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: {{ .Values.node.kubeletDir }}/plugins_registry, type: Directory}}
{{- end }}
{{ include "keelfs.workload" (list . "node") }}
{{- if hasPrefix "system-" .Values.node.priorityClassName }}
---
# Outside kube-system, GKE admits critical pods only if a quota covers them. Elsewhere it has no effect.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: keelfs-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "node") | nindent 4 }}
spec:
  hard: {pods: 1G}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [{{ .Values.node.priorityClassName }}]}
{{- end }}
