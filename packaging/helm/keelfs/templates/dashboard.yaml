{{- if .Values.dashboard.enabled }}
{{- $dashboard := .Values.dashboard }}
{{ include "keelfs.serviceAccount" (list . "dashboard") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keelfs-dashboard
  labels: {{- include "keelfs.labels" (list . "dashboard") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods, persistentvolumeclaims, persistentvolumes, nodes, events], verbs: [list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: keelfs-dashboard
  labels: {{- include "keelfs.labels" (list . "dashboard") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: keelfs-dashboard}
subjects:
  - {kind: ServiceAccount, name: keelfs-dashboard, namespace: {{ .Release.Namespace }}}
---
{{ include "keelfs.workload" (list . "dashboard") }}
{{- if $dashboard.httpsSecret }}
---
apiVersion: v1
kind: Service
metadata:
  name: keelfs-dashboard
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "dashboard") | nindent 4 }}
spec:
  selector: {{- include "keelfs.selector" (list . "dashboard") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: 7430}
{{- end }}
{{- end }}

{{- define "keelfs.dashboard" }}
{{- $dashboard := .Values.dashboard }}
apiVersion: apps/v1
kind: Deployment
spec:
  replicas: 1  # login sessions are kept in memory
  template:
    spec:
      serviceAccountName: keelfs-dashboard
      containers:
        - name: dashboard
          {{- include "keelfs.container" . | nindent 10 }}
          args:
            - cluster
            - dashboard
            - $(SERVERS)
            - --kubernetes
            - --namespace={{ .Release.Namespace }}
            {{- if $dashboard.allowActions }}
            - --allow-actions
            {{- end }}
            {{- if $dashboard.httpsSecret }}
            - --listen=0.0.0.0:7430
            - --https-cert=/https/tls.crt
            - --https-key=/https/tls.key
            {{- end }}
          env:
            - {name: SERVERS, valueFrom: {secretKeyRef: {name: {{ $dashboard.secret }}, key: servers}}}
            - {name: KEELFS_TLS_CA, value: /client/ca.crt}
            - {name: KEELFS_TLS_CERT, value: /client/tls.crt}
            - {name: KEELFS_TLS_KEY, value: /client/tls.key}
          {{- if $dashboard.httpsSecret }}
          ports: [{name: dashboard, containerPort: 7430}]
          {{- end }}
          resources: {{ toJson $dashboard.resources }}
          volumeMounts:
            - {name: client, mountPath: /client}
            - {name: tmp, mountPath: /tmp}
            {{- if $dashboard.httpsSecret }}
            - {name: https, mountPath: /https}
            {{- end }}
      volumes:
        - {name: client, secret: {secretName: {{ $dashboard.secret }}}}
        - {name: tmp, emptyDir: {medium: Memory}}
        {{- with $dashboard.httpsSecret }}
        - {name: https, secret: {secretName: {{ . }}}}
        {{- end }}
{{- end }}
