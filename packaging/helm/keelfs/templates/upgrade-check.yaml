{{- /*
Refuses an upgrade that lacks a values file. It would cut the sites apart, and the cloud would give away their addresses.
This template renders nothing, so it may look at the cluster. `helm template` and Argo CD see no cluster, and skip the check.
*/}}
{{- $site := .Values.site }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace "keelfs-site" | dig "data" "values.json" "{}" | fromJson }}
{{- if and (or $installed.mirrors $installed.mirrorName) (lookup "v1" "ConfigMap" .Release.Namespace "keelfs-cluster") }}
{{- if ne $installed.mirrorName $site.mirrorName }}
{{- fail (printf "site.mirrorName is %q at this site, and cannot become %q: give helm all values files of this site, and check its --kube-context" $installed.mirrorName $site.mirrorName) }}
{{- else if not $site.hosts }}
{{- fail "this site has mirrors, but site.hosts is empty: give helm all values files of this site. To close the site, remove site.mirrors first" }}
{{- else if and (not $site.service.enabled) (lookup "v1" "Service" .Release.Namespace "keelfs-site-0") }}
{{- fail "other sites use the Services keelfs-site-N, but site.service.enabled is false: give helm all values files of this site. To do without these Services, delete them first" }}
{{- end }}
{{- end }}
