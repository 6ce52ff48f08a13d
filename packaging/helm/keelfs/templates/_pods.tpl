{{/*
Every pod gets the same options: those below `pods`, and then those of its part, such as `meta`. The workloads' templates
hold only their specific fields, and "keelfs.workload" adds the rest.
*/}}

{{/* Takes (list . "COMPONENT"). Returns its options as JSON, with the CA bundle, the proxy and Azure's label spelled out. */}}
{{- define "keelfs.options" -}}
{{- $values := (first .).Values }}
{{- $part := get (dict "setup" "meta" "check" "node" "s3" "gateway" "webdav" "gateway") (last .) | default (last .) }}
{{- $own := get $values $part | default dict }}
{{- $all := $values.pods | default dict }}
{{- if has $part (list "node" "mount") }}{{/* They must run wherever applications run. */}}
{{- $all = omit $all "nodeSelector" "affinity" "tolerations" "priorityClassName" }}
{{- end }}
{{- if eq $part "sidecar" }}{{/* It runs in the pods of other namespaces. */}}
{{- $own = $values.webhook.sidecar | default dict }}
{{- $all = pick $all "caBundle" "proxy" }}
{{- end }}
{{- $options := dict }}
{{- range list "hostNetwork" "priorityClassName" "caBundle" }}
{{- $_ := set $options . (get (hasKey $own . | ternary $own $all) .) }}
{{- end }}
{{- $_ := set $options "hostNetwork" (not (empty $options.hostNetwork)) }}
{{- range list "podLabels" "podAnnotations" "serviceAccountAnnotations" "nodeSelector" "affinity" "proxy" }}
{{- $_ := set $options . (mergeOverwrite (get $all . | default dict | deepCopy) (get $own . | default dict | deepCopy)) }}
{{- end }}
{{- if hasKey $options.serviceAccountAnnotations "azure.workload.identity/client-id" }}
{{- $_ := set $options.podLabels "azure.workload.identity/use" "true" }}
{{- end }}
{{- with $options.serviceAccountAnnotations }}{{/* Restart the pods when these change: a running pod keeps its identity. */}}
{{- $_ := set $options.podAnnotations "keelfs.io/service-account" (toJson . | sha256sum | trunc 8) }}
{{- end }}
{{- $implied := dict "env" list }}
{{- with $options.caBundle }}
{{- $_ := set $implied "env" (list (dict "name" "REQUESTS_CA_BUNDLE" "value" "/etc/keelfs-ca-bundle/ca.crt")) }}
{{- $_ = set $implied "volumes" (list (dict "name" "keelfs-ca-bundle" "configMap" (dict "name" .))) }}
{{- $_ = set $implied "volumeMounts" (list (dict "name" "keelfs-ca-bundle" "mountPath" "/etc/keelfs-ca-bundle" "readOnly" true)) }}
{{- end }}
{{- with $options.proxy.url }}
{{- /* The services that give pods their cloud identity answer only direct calls. */}}
{{- $direct := list "localhost" "127.0.0.1" ".svc" ".cluster.local" "169.254.169.254" "169.254.170.23" "metadata.google.internal" }}
{{- range $name, $value := dict "HTTP_PROXY" . "HTTPS_PROXY" . "NO_PROXY" (concat $direct ($options.proxy.except | default list) | join ",") }}
{{- $_ := set $implied "env" (append $implied.env (dict "name" $name "value" $value)) }}
{{- end }}
{{- end }}
{{- range $key, $identity := dict "env" "name" "volumes" "name" "volumeMounts" "mountPath" "tolerations" "" }}
{{- $items := list }}
{{- range list $implied $all $own }}
{{- $items = concat $items (get . $key | default list) }}
{{- end }}
{{- $_ := set $options $key (include "keelfs.lastWins" (list $identity $items) | fromJsonArray) }}
{{- end }}
{{- omit $options "caBundle" "proxy" | toJson }}
{{- end }}

{{/* Takes (list "FIELD" ITEMS). Returns ITEMS as JSON, keeping the last item for each value of FIELD: Kubernetes rejects duplicates. */}}
{{- define "keelfs.lastWins" -}}
{{- $field := first . }}
{{- $seen := dict }}
{{- $kept := list }}
{{- range reverse (last .) }}
{{- $identity := get . $field | default (toJson .) }}
{{- if not (hasKey $seen $identity) }}{{ $kept = prepend $kept . }}{{ end }}
{{- $_ := set $seen $identity true }}
{{- end }}
{{- toJson $kept }}
{{- end }}

{{/*
Takes (list . "COMPONENT" POD), and changes POD, a pod template as a dict. Variables and mounts go to the containers of the
KeelFS image. A priorityClassName in POD stays.
*/}}
{{- define "keelfs.addOptions" -}}
{{- $ := first . }}
{{- $options := include "keelfs.options" (initial .) | fromJson }}
{{- $pod := last . }}
{{- $spec := $pod.spec }}
{{- $labels := include "keelfs.labels" (initial .) | fromYaml }}
{{- $_ := mergeOverwrite $pod (dict "metadata" (dict "labels" (merge $labels $options.podLabels) "annotations" $options.podAnnotations)) }}
{{- $_ = set $spec "enableServiceLinks" false }}{{/* Service links would add KEELFS_* variables, which look like settings. */}}
{{- range $.Values.image.pullSecrets }}
{{- $_ = set $spec "imagePullSecrets" (append ($spec.imagePullSecrets | default list) (dict "name" .)) }}
{{- end }}
{{- if and $options.priorityClassName (not (hasKey $spec "priorityClassName")) }}
{{- $_ = set $spec "priorityClassName" $options.priorityClassName }}
{{- end }}
{{- if $options.hostNetwork }}
{{- $_ = mergeOverwrite $spec (dict "hostNetwork" true "dnsPolicy" "ClusterFirstWithHostNet") }}
{{- end }}
{{- range $key := list "nodeSelector" "affinity" }}
{{- with get $options $key }}{{ $_ = mergeOverwrite $spec (dict $key .) }}{{ end }}
{{- end }}
{{- range $key := list "tolerations" "volumes" }}
{{- with get $options $key }}{{ $_ = set $spec $key (concat (get $spec $key | default list) .) }}{{ end }}
{{- end }}
{{- range $container := concat ($spec.initContainers | default list) $spec.containers }}
{{- if eq $container.image (include "keelfs.image" $) }}
{{- range $key, $identity := dict "env" "name" "volumeMounts" "mountPath" }}
{{- with concat (get $container $key | default list) (get $options $key) }}
{{- $_ = set $container $key (include "keelfs.lastWins" (list $identity .) | fromJsonArray) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Takes (list . "COMPONENT" POD), and gives the first container of POD a port for metrics and probes. Its own probes stay. The
numbers differ, because pods with hostNetwork share them. A restart helps only a process that hangs, and a busy node makes
any process slow, so the liveness probe waits three minutes.
*/}}
{{- define "keelfs.addMetrics" -}}
{{- $pod := last . }}
{{- $ofMeta := gt (int (first .).Values.meta.groups) 1 | ternary 7620 7423 }}{{/* 7423 belongs to the second Raft group. */}}
{{- with get (dict "meta" $ofMeta "controller" 7425 "node" 7426 "webhook" 7427 "dashboard" 7428 "s3" 7442 "webdav" 7443) (index . 1) }}
{{- $container := first $pod.spec.containers }}
{{- $address := dict "name" "POD_IP" "valueFrom" (dict "fieldRef" (dict "fieldPath" "status.podIP")) }}
{{- $_ := set $container "env" (append ($container.env | default list) $address) }}
{{- $_ = set $container "args" (append $container.args (printf "--metrics=[$(POD_IP)]:%d" .)) }}
{{- $_ = set $container "ports" (append ($container.ports | default list) (dict "name" "metrics" "containerPort" .)) }}
{{- $probes := dict "startupProbe" (list "/ready" 1 600) "readinessProbe" (list "/ready" 10 6) "livenessProbe" (list "/live" 30 6) }}
{{- range $probe, $how := $probes }}
{{- if not (hasKey $container $probe) }}
{{- $call := dict "path" (first $how) "port" "metrics" }}
{{- $_ = set $container $probe (dict "httpGet" $call "periodSeconds" (index $how 1) "timeoutSeconds" 10 "failureThreshold" (last $how)) }}
{{- end }}
{{- end }}
{{- $_ = merge $pod (dict "metadata" (dict "annotations" (dict "prometheus.io/scrape" "true" "prometheus.io/port" (toString .)))) }}
{{- end }}
{{- end }}

{{/*
Takes (list . "COMPONENT"). Returns the Deployment, StatefulSet or DaemonSet that the template "keelfs.COMPONENT" describes, with
its name keelfs-COMPONENT, its labels, its selector, its probes and its pods' options.
*/}}
{{- define "keelfs.workload" -}}
{{- $workload := include (print "keelfs." (last .)) (first .) | fromYaml }}
{{- with $workload.Error }}{{ fail . }}{{ end }}
{{- $_ := set $workload "metadata" (include "keelfs.metadata" . | fromYaml) }}
{{- $_ = set $workload.spec "selector" (dict "matchLabels" (include "keelfs.selector" . | fromYaml)) }}
{{- include "keelfs.addMetrics" (append . $workload.spec.template) }}
{{- include "keelfs.addOptions" (append . $workload.spec.template) }}
{{- if and $workload.spec.template.spec.hostNetwork (eq $workload.kind "Deployment") }}{{/* The old pod may have the only free port. */}}
{{- $_ = set $workload.spec "strategy" (dict "rollingUpdate" (dict "maxUnavailable" 1)) }}
{{- end }}
{{- toYaml $workload }}
{{- end }}

{{/* Takes (list . "COMPONENT"). Returns the ServiceAccount keelfs-COMPONENT. More of its fields may follow. */}}
{{- define "keelfs.serviceAccount" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "keelfs.metadata" . | nindent 2 }}
  {{- with (include "keelfs.options" . | fromJson).serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}

{{/* Returns JSON with the lists secret and persistentVolumeClaim: the names that the values give to mount pods. */}}
{{- define "keelfs.namedByMounts" -}}
{{- $options := include "keelfs.options" (list . "mount") | fromJson }}
{{- $named := dict "secret" list "persistentVolumeClaim" .Values.mount.cacheClaims }}
{{- $sources := list }}
{{- range $options.env }}
{{- $sources = append $sources (dict "secret" (.valueFrom).secretKeyRef) }}
{{- end }}
{{- range $options.volumes }}
{{- with omit . "name" "hostPath" "emptyDir" "secret" "configMap" "persistentVolumeClaim" "projected" "downwardAPI" "csi" "image" }}
{{- fail (printf "mount pods cannot have a volume of the type %s; give it only to the parts that need it, not to pods or mount" (first (keys .))) }}
{{- end }}
{{- $sources = concat $sources (list .) (dig "projected" "sources" list .) }}
{{- end }}
{{- range $source := $sources }}
{{- range $kind := keys $named }}
{{- with get $source $kind }}{{ $_ := set $named $kind (append (get $named $kind) (coalesce .name .secretName .claimName)) }}{{ end }}
{{- end }}
{{- end }}
{{- toJson $named }}
{{- end }}
