"""The metadata cluster that the Helm chart runs as a StatefulSet: its certificates, members, first volume and backups."""
