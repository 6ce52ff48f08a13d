apiVersion: v2
name: keelfs
description: KeelFS, a POSIX file system for clusters. Its CSI driver, and a metadata cluster
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
