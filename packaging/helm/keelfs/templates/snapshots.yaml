{{/* Not empty if KeelFS defines the snapshot kinds and binds snapshots. It must never replace the standard definitions. */}}
{{- define "keelfs.bindsSnapshots" -}}
{{- $wanted := toString .Values.snapshots.builtin }}
{{- if not .Values.controller.builtin }}
{{- else if eq $wanted "true" }}yes
{{- else if and (eq $wanted "auto") (lookup "v1" "Namespace" "" "kube-system") }}
{{- $found := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" "volumesnapshots.snapshot.storage.k8s.io" }}
{{- if contains "KeelFS" (dig "metadata" "annotations" "api-approved.kubernetes.io" "KeelFS" $found) }}yes{{ end }}
{{- end }}
{{- end }}

{{/* Takes (list . "KIND" "PLURAL" "SHORT NAME" "SCOPE"). The fields of the version follow. */}}
{{- define "keelfs.snapshotKind" -}}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ index . 2 }}.snapshot.storage.k8s.io
  labels: {{- include "keelfs.labels" (list (first .) "snapshots") | nindent 4 }}
  annotations:
    api-approved.kubernetes.io: unapproved, the part of the standard definition that KeelFS uses
    helm.sh/resource-policy: keep
spec:
  group: snapshot.storage.k8s.io
  names: {kind: {{ index . 1 }}, plural: {{ index . 2 }}, shortNames: [{{ index . 3 }}]}
  scope: {{ index . 4 }}
  versions:
    - name: v1
      served: true
      storage: true
{{- end }}

{{- if include "keelfs.bindsSnapshots" . }}
{{- $text := "{type: string}" }}
{{- $policy := "{type: string, enum: [Delete, Retain]}" }}
{{- $error := "{type: object, properties: {message: {type: string}, time: {type: string, format: date-time}}}" }}
{{- $fixed := "[{rule: self == oldSelf, message: the source cannot be changed}]" }}
{{ include "keelfs.snapshotKind" (list . "VolumeSnapshot" "volumesnapshots" "vs" "Namespaced") }}
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Ready, type: boolean, jsonPath: .status.readyToUse}
        - {name: Claim, type: string, jsonPath: .spec.source.persistentVolumeClaimName}
        - {name: Size, type: string, jsonPath: .status.restoreSize}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Error, type: string, jsonPath: .status.error.message}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [source]
              properties:
                volumeSnapshotClassName: {{ $text }}
                source:
                  type: object
                  minProperties: 1
                  maxProperties: 1
                  x-kubernetes-validations: {{ $fixed }}
                  properties:
                    persistentVolumeClaimName: {{ $text }}
                    volumeSnapshotContentName: {{ $text }}
            status:
              type: object
              properties:
                boundVolumeSnapshotContentName: {{ $text }}
                creationTime: {type: string, format: date-time}
                readyToUse: {type: boolean}
                restoreSize: {{ $text }}
                error: {{ $error }}
---
{{ include "keelfs.snapshotKind" (list . "VolumeSnapshotContent" "volumesnapshotcontents" "vsc" "Cluster") }}
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Ready, type: boolean, jsonPath: .status.readyToUse}
        - {name: Policy, type: string, jsonPath: .spec.deletionPolicy}
        - {name: Namespace, type: string, jsonPath: .spec.volumeSnapshotRef.namespace}
        - {name: Snapshot, type: string, jsonPath: .spec.volumeSnapshotRef.name}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [driver, deletionPolicy, source, volumeSnapshotRef]
              properties:
                driver: {{ $text }}
                deletionPolicy: {{ $policy }}
                volumeSnapshotClassName: {{ $text }}
                sourceVolumeMode: {{ $text }}
                source:
                  type: object
                  minProperties: 1
                  maxProperties: 1
                  x-kubernetes-validations: {{ $fixed }}
                  properties:
                    volumeHandle: {{ $text }}
                    snapshotHandle: {{ $text }}
                volumeSnapshotRef:
                  type: object
                  required: [name, namespace]
                  properties:
                    {{- range list "apiVersion" "kind" "name" "namespace" "uid" "resourceVersion" }}
                    {{ . }}: {{ $text }}
                    {{- end }}
            status:
              type: object
              properties:
                snapshotHandle: {{ $text }}
                creationTime: {type: integer, format: int64}
                readyToUse: {type: boolean}
                restoreSize: {type: integer, format: int64, minimum: 0}
                error: {{ $error }}
---
{{ include "keelfs.snapshotKind" (list . "VolumeSnapshotClass" "volumesnapshotclasses" "vsclass" "Cluster") }}
      schema:
        openAPIV3Schema:
          type: object
          required: [driver, deletionPolicy]
          properties:
            driver: {{ $text }}
            deletionPolicy: {{ $policy }}
            parameters: {type: object, additionalProperties: {{ $text }}}
{{- range $role, $verbs := dict "view" "get, list, watch" "edit" "create, update, patch, delete, deletecollection" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keelfs-snapshots-{{ $role }}
  labels:
    {{- include "keelfs.labels" (list $ "snapshots") | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
rules: [{apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [{{ $verbs }}]}]
{{- end }}
{{- else if and .Values.storageClass.enabled (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1") }}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.storageClass.name }}
  labels: {{- include "keelfs.labels" (list . "snapshots") | nindent 4 }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"  # among the classes of this driver
driver: csi.keelfs.io
deletionPolicy: Delete
parameters:
  csi.storage.k8s.io/snapshotter-secret-name: {{ .Values.storageClass.secret }}
  csi.storage.k8s.io/snapshotter-secret-namespace: {{ .Release.Namespace }}
{{- end }}
