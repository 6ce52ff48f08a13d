"""The metadata cluster that the Helm chart runs as a StatefulSet: its certificates, its members, and its first volume."""
