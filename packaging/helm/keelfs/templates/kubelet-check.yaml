{{/*
A container that fails unless node.kubeletDir has its own pod's directory. With a wrong one, such as that of an earlier
kubelet, the node plugin would run and never be called. The pod needs the volume `kubelet`.
*/}}
{{- define "keelfs.kubeletCheck" -}}
name: check
image: {{ include "keelfs.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
command:
  - sh
  - -c
  - |
    test -d "/kubelet/pods/$POD_UID" && exit
    echo "node.kubeletDir is $KUBELET_DIR, which the kubelet of $NODE does not use; set it to the kubelet's --root-dir"
    sed -n "s|^[^/]*\(/[^ ]*\)/pods/$POD_UID/.*|That directory seems to be \1, or to end with it.|p" /proc/self/mountinfo | head -n 1
    exit 1
env:
  - {name: KUBELET_DIR, value: {{ quote .Values.node.kubeletDir }}}
  - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
securityContext:  # only root may look into the directory
  runAsUser: 0
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seLinuxOptions: {type: spc_t}
resources: {{ toJson .Values.node.resources }}
volumeMounts:
  - {name: kubelet, mountPath: /kubelet, readOnly: true, mountPropagation: HostToContainer}
{{- end }}

{{- define "keelfs.checkPod" -}}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  priorityClassName: ""  # the node plugin's priority would preempt applications
  nodeSelector: {kubernetes.io/os: linux}
  containers:
    - {{- include "keelfs.kubeletCheck" . | nindent 6 }}
  volumes:
    - {name: kubelet, hostPath: {path: {{ .Values.node.kubeletDir }}, type: DirectoryOrCreate}}
{{- end }}

{{- $pod := include "keelfs.checkPod" . | fromYaml }}
{{- include "keelfs.addOptions" (list . "check" $pod) -}}
# Checks one node before installation. Upgrades skip this check, because they must work while all nodes are full.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "keelfs.metadata" (list . "check") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template: {{- toYaml $pod | nindent 4 }}
