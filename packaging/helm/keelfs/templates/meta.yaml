{{- if .Values.meta.enabled }}
{{- $meta := .Values.meta }}
{{- if and .Values.storageClass.enabled (eq ($meta.storage.className | default (ternary .Values.storageClass.name "" .Values.storageClass.isDefault)) .Values.storageClass.name) }}
{{- fail "KeelFS cannot keep its metadata on KeelFS: set meta.storage.className to a class of local or block storage" }}
{{- end }}
{{- range list "controller" "node" "mount" "webhook" "dashboard" "gateway" }}
{{- $both := and (include "keelfs.options" (list $ "meta") | fromJson).hostNetwork (include "keelfs.options" (list $ .) | fromJson).hostNetwork }}
{{- if and $both (gt (int $meta.groups) 1) }}
{{- fail (printf "the Raft groups need ports that the pods of %s use, and both have hostNetwork: set meta.hostNetwork to false" .) }}
{{- end }}
{{- end }}
{{ include "keelfs.serviceAccount" (list . "meta") }}
automountServiceAccountToken: false
{{- if eq (toString $meta.priorityClassName) "keelfs-meta" }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: keelfs-meta
  labels: {{- include "keelfs.labels" (list . "meta") | nindent 4 }}
description: The metadata servers of KeelFS. Every pod with a KeelFS claim waits while most of them are down.
value: 1000000000  # the highest below the system's classes
preemptionPolicy: Never  # otherwise an upgrade could preempt applications
{{- end }}
---
# Routes to any ready pod.
apiVersion: v1
kind: Service
metadata:
  name: keelfs-meta
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "meta") | nindent 4 }}
spec:
  selector: {{- include "keelfs.selector" (list . "meta") | nindent 4 }}
  ports:
    - {name: client, port: 7420}
    - {name: admin, port: 7421}
{{- range until (int $meta.replicas) }}
---
# A fixed address for one pod. A headless Service would leave the pod's old address in DNS caches.
apiVersion: v1
kind: Service
metadata:
  name: keelfs-meta-{{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "keelfs.labels" (list $ "meta") | nindent 4 }}
spec:
  selector:
    {{- include "keelfs.selector" (list $ "meta") | nindent 4 }}
    statefulset.kubernetes.io/pod-name: keelfs-meta-{{ . }}
  publishNotReadyAddresses: true
  ports:
    - {name: client, port: 7420}
    - {name: admin, port: 7421}
    - {name: peer, port: 7422}
    {{- range $name, $port := include "keelfs.groupPorts" (list $ "client" "admin" "peer") | fromJson }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
{{- end }}
{{- if gt (int $meta.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keelfs-meta
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "meta") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "keelfs.selector" (list . "meta") | nindent 6 }}
{{- end }}
---
# Read by the first pod while its disk is empty. Arguments would not work: a rolling update does not replace a waiting pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: keelfs-backup
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keelfs.labels" (list . "meta") | nindent 4 }}
data:
  {{- $stores := list (include "keelfs.backupStore" .) .Values.store.url | uniq }}
  values.json: {{ dict "stores" $stores "restore" .Values.backup.restore | toRawJson | quote }}
---
{{ include "keelfs.workload" (list . "meta") }}
{{- end }}

{{- define "keelfs.meta" }}
{{- $meta := .Values.meta }}
{{- $resources := deepCopy $meta.resources }}
{{- range $amounts := gt (int $meta.groups) 1 | ternary (list $resources.requests $resources.limits) list }}
{{- range $name, $amount := $amounts }}
{{- $number := regexFind "^[0-9.]+" (toString $amount) }}
{{- $_ := set $amounts $name (print (printf "%.3f" (mulf $number $meta.groups) | trimSuffix ".000") (trimPrefix $number (toString $amount))) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
spec:
  replicas: {{ $meta.replicas }}
  serviceName: keelfs-meta
  podManagementPolicy: Parallel  # no pod is ready before a majority runs
  minReadySeconds: {{ $meta.minReadySeconds }}
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: server
        {{- with .Values.site.hosts }}
        keelfs.io/hosts: {{ join "," . | quote }}  # a change restarts the pods, which then give out the new addresses
        {{- end }}
    spec:
      serviceAccountName: keelfs-meta
      terminationGracePeriodSeconds: 60
      securityContext: {fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          {{- $others := dict "matchLabels" (include "keelfs.selector" (list . "meta") | fromYaml) }}
          {{- $node := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $others }}
          {{- if eq $meta.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $node }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $node }}
            - weight: 100
              podAffinityTerm: {{ toJson (dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $others) }}
      initContainers:
        - name: join
          {{- include "keelfs.container" . | nindent 10 }}
          args:
            - csi
            - join
            - $(POD)
            - --namespace={{ .Release.Namespace }}
            - --data=/data/node
            - --certs=/certs
            - --admin-secret=/admin
            - --record=/cluster/id
            - --backup-values=/backup/values.json
            - --site-values=/site/values.json
            - --other-sites=/other-sites/sites
            - --name-file=/tmp/node-name
            - --recovery-key=/recovery/recovery.key
          {{- include "keelfs.bucketKeys" . | nindent 10 }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # With these, a restore asks whether the old cluster still runs.
            - {name: KEELFS_TLS_CA, value: /admin/ca.crt}
            - {name: KEELFS_TLS_CERT, value: /admin/tls.crt}
            - {name: KEELFS_TLS_KEY, value: /admin/tls.key}
          resources: {{ toJson $meta.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs}
            - {name: admin, mountPath: /admin}
            - {name: cluster, mountPath: /cluster}
            - {name: backup, mountPath: /backup}
            - {name: site, mountPath: /site}
            {{- if .Values.site.mirrorName }}
            - {name: other-sites, mountPath: /other-sites}
            {{- end }}
            - {name: recovery, mountPath: /recovery}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: server
          {{- include "keelfs.container" . | nindent 10 }}
          {{- if $meta.keySecret }}
          command: [env, KEELFS_KEY_FILE=/key/volume.key, keelfs]  # not in `env`: other commands here would use the key unasked
          {{- end }}
          args:
            - server
            - --data=/data/node
            - --session-ttl={{ $meta.sessionTtl }}
            - --delete-delay={{ $meta.deleteDelay }}
            {{- range $meta.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- include "keelfs.bucketKeys" . | nindent 10 }}
          env:  # for commands in this container
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: KEELFS_TLS_CA, value: /certs/ca.crt}
            {{- /* A node administers only its own cluster, and a switchover changes both. */}}
            {{- $identity := empty .Values.site.hosts | ternary "/certs/$(POD)" "/admin/tls" }}
            - {name: KEELFS_TLS_CERT, value: {{ $identity }}.crt}
            - {name: KEELFS_TLS_KEY, value: {{ $identity }}.key}
          ports:
            - {name: client, containerPort: 7420}
            - {name: admin, containerPort: 7421}
            - {name: peer, containerPort: 7422}
            {{- range $name, $port := include "keelfs.groupPorts" (list . "client" "admin" "peer" "metrics") | fromJson }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          # A new node counts as started once it is a voter. The command promotes it when it has caught up, unless it is one.
          # /ready covers the further Raft groups, and ignores a lost one.
          startupProbe:
            exec:
              command:
                - sh
                - -c
                - >-
                  read node < /tmp/node-name;
                  KEELFS_TLS_CERT=/certs/$POD.crt KEELFS_TLS_KEY=/certs/$POD.key
                  keelfs cluster promote $node keel://keelfs-meta.{{ .Release.Namespace }}.svc,localhost --timeout 30s --no-wait-for-groups
            periodSeconds: 2
            timeoutSeconds: 90
            failureThreshold: 100000
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 5
          resources: {{ toJson $resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.site.hosts }}
            - {name: admin, mountPath: /admin}
            {{- end }}
            {{- if $meta.keySecret }}
            - {name: key, mountPath: /key}
            {{- end }}
      volumes:
        {{- with $meta.keySecret }}
        - name: key  # optional, because the other volumes must not depend on it
          secret: {secretName: {{ quote . }}, items: [{key: volume.key, path: volume.key}], optional: true, defaultMode: 288}
        {{- end }}
        - {name: certs, secret: {secretName: keelfs-meta, defaultMode: 288}}  # 0440
        - {name: admin, secret: {secretName: keelfs-admin, defaultMode: 288}}
        - {name: cluster, configMap: {name: keelfs-cluster, optional: true}}
        - {name: backup, configMap: {name: keelfs-backup}}
        - {name: site, configMap: {name: keelfs-site}}
        {{- with .Values.site.mirrorName }}
        - {name: other-sites, secret: {secretName: keelfs-site-{{ . }}, items: [{key: sites, path: sites}], optional: true}}
        {{- end }}
        - {name: recovery, secret: {secretName: keelfs-recovery, optional: true, defaultMode: 288}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $meta.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ $meta.storage.size }}}
{{- end }}
