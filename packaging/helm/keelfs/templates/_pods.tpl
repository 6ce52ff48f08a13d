{{/*
Every pod gets the same options: those below `pods`, and then those of its part, such as `meta`. The workloads' templates
hold only what is their own, and "keelfs.workload" adds the rest.
*/}}

{{/* Takes (list . "COMPONENT"). Gives its options as JSON, with the CA bundle, the proxy and Azure's label spelled out. */}}
{{- define "keelfs.options" -}}
{{- $values := (first .).Values }}
{{- $part := get (dict "setup" "meta") (last .) | default (last .) }}
{{- $own := get $values $part | default dict }}
{{- $all := $values.pods | default dict }}
{{- if has $part (list "node" "mount") }}{{/* They must run wherever applications run. */}}
{{- $all = omit $all "nodeSelector" "affinity" "tolerations" "priorityClassName" }}
{{- end }}
{{- $options := dict }}
{{- range list "hostNetwork" "priorityClassName" "caBundle" }}
{{- $_ := set $options . (get (hasKey $own . | ternary $own $all) .) }}
{{- end }}
{{- range list "podLabels" "podAnnotations" "serviceAccountAnnotations" "nodeSelector" "affinity" "proxy" }}
{{- $_ := set $options . (mergeOverwrite (get $all . | default dict | deepCopy) (get $own . | default dict | deepCopy)) }}
{{- end }}
{{- if hasKey $options.serviceAccountAnnotations "azure.workload.identity/client-id" }}
{{- $_ := set $options.podLabels "azure.workload.identity/use" "true" }}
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

{{/* Takes (list "FIELD" ITEMS). Gives them as JSON, and of those that agree in the field only the last: Kubernetes refuses two. */}}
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
{{- $_ = set $spec "enableServiceLinks" false }}{{/* They would be variables that begin with KEELFS_, like the settings. */}}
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
Takes (list . "COMPONENT"). Gives the Deployment, StatefulSet or DaemonSet that the template "keelfs.COMPONENT" describes, with
its name keelfs-COMPONENT, its labels, its selector and its pods' options.
*/}}
{{- define "keelfs.workload" -}}
{{- $workload := include (print "keelfs." (last .)) (first .) | fromYaml }}
{{- with $workload.Error }}{{ fail . }}{{ end }}
{{- $_ := set $workload "metadata" (include "keelfs.metadata" . | fromYaml) }}
{{- $_ = set $workload.spec "selector" (dict "matchLabels" (include "keelfs.selector" . | fromYaml)) }}
{{- include "keelfs.addOptions" (append . $workload.spec.template) }}
{{- toYaml $workload }}
{{- end }}

{{/* Takes (list . "COMPONENT"). Gives the ServiceAccount keelfs-COMPONENT. More of its fields may follow. */}}
{{- define "keelfs.serviceAccount" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "keelfs.metadata" . | nindent 2 }}
  {{- with (include "keelfs.options" . | fromJson).serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}
