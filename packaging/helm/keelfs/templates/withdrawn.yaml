{{- /* Values of earlier versions, and what to do instead. The schema admits them, so that this message appears.
Helm renders the last file name first, so it does before --reuse-values makes another template miss a new value. */}}
{{- $advice := dict
  "controller.builtin" "the chart always runs the standard CSI sidecars"
  "controller.extraContainers" "the chart runs the standard CSI sidecars itself; configure them below sidecars"
  "node.registrarImage" "set sidecars.registrar.image"
  "snapshots.builtin" "for snapshots, install the standard snapshot controller with its CRDs, and set snapshotClass.enabled"
}}
{{- range $name, $instead := $advice }}
{{- $path := splitList "." $name }}
{{- if hasKey (get $.Values (first $path) | default dict) (last $path) }}
{{- fail (printf "the value %s no longer exists: %s. Remove it, and use --reset-then-reuse-values in place of --reuse-values" $name $instead) }}
{{- end }}
{{- end }}
