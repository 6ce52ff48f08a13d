# Alerts for KeelFS. Each has a page in docs/operations/runbook/. They need the labels that prometheus.yml describes, and a scrape at least
# every 30 s. If you change them, keep these rules (docs/internals/decisions/0053-observation.md):
# - Series of the leader move to another instance in a failover. `last_over_time` bridges the gap, and `by` drops the instance.
#   So one bad sample lasts two minutes, and `for` must be longer.
# - `unless ... ALERTS` hides a consequence while its cause fires. The cause comes first in the group, and has the shorter `for`.
# - Each Raft group has its own leader and members, so keep the label `group` in whatever counts them. One group needs no label.
groups:
  - name: keelfs
    rules:
      # Present only for a mirror. It has copies of its source's volumes, whose alerts belong to the source.
      - record: cluster:keelfs_mirror_halted:max
        expr: max by (cluster, group) (last_over_time(keelfs_mirror_halted[2m]))

      # ---- Nodes

      - alert: KeelFSNoLeader
        expr: |
          count by (cluster, group) (up{job="keelfs"})
          unless on (cluster, group) keelfs_node_has_leader == 1
        for: 90s
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} has no leader, or none of its nodes answers."
          runbook: docs/operations/runbook/no-leader.md

      # A leader refuses changes below 64 MiB, and below 256 MiB if its log cannot grow.
      - alert: KeelFSDiskFull
        expr: |
          min by (cluster, node) (
            last_over_time(keelfs_disk_available_bytes[2m]) < 64 * 2^20
            or last_over_time(keelfs_disk_available_bytes[2m]) < 256 * 2^20 and last_over_time(keelfs_node_read_only[2m]) == 1
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of node {{ $labels.node }} in cluster {{ $labels.cluster }} is full."
          runbook: docs/operations/runbook/disk-full.md

      - alert: KeelFSReadOnly
        expr: |
          max by (cluster, group) (last_over_time(keelfs_node_read_only[2m])) == 1
          unless on (cluster) ALERTS{alertname="KeelFSDiskFull", alertstate="firing"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} refuses changes, although its disks have space."
          runbook: docs/operations/runbook/read-only.md

      # A voter is missing, and the others would lose their majority with one more. The current leader's count comes first, so
      # that the short absences of a rolling restart do not add up.
      - alert: KeelFSQuorumAtRisk
        expr: |
          (
            min by (cluster, group) (keelfs_cluster_voters_reachable)
            or min by (cluster, group) (last_over_time(keelfs_cluster_voters_reachable[2m]))
          )
            < max by (cluster, group) (last_over_time(keelfs_cluster_voters[2m]))
            <= max by (cluster, group) (last_over_time(keelfs_cluster_voters[2m])) / 2 + 1
          unless on (cluster, group) ALERTS{alertname="KeelFSNoLeader", alertstate="firing"}
        for: 4m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} has only {{ $value }} voters left, and stops if one more fails."
          runbook: docs/operations/runbook/quorum-at-risk.md

      # Prometheus or the leader cannot reach it.
      - alert: KeelFSNodeDown
        expr: |
          min by (cluster, group, node) (
            up{job="keelfs"}
            or label_replace(last_over_time(keelfs_member_reachable[2m]), "node", "$1", "member", "(.*)")
          ) == 0
          unless on (cluster, group) ALERTS{alertname=~"KeelFSNoLeader|KeelFSQuorumAtRisk", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} in cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} cannot be reached."
          runbook: docs/operations/runbook/node-down.md

      # The same limit as that of `keelfs status --check`.
      - alert: KeelFSReplicaBehind
        expr: |
          max by (cluster, group, node) (
            label_replace(
              last_over_time(keelfs_member_lag_entries[2m]) > 10000 and last_over_time(keelfs_member_reachable[2m]) == 1,
              "node", "$1", "member", "(.*)"
            )
          )
          unless on (cluster, node) ALERTS{alertname="KeelFSDiskFull", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} in cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} is {{ $value | humanize }} log entries behind."
          runbook: docs/operations/runbook/replica-behind.md

      # A rolling restart of five nodes can cause five elections.
      - alert: KeelFSLeaderFlapping
        expr: |
          max by (cluster, group) (changes(keelfs_raft_term[15m])) > 5
          unless on (cluster, group) ALERTS{alertname="KeelFSNoLeader", alertstate="firing"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} keeps changing its leader."
          runbook: docs/operations/runbook/leader-flapping.md

      # The trend of a few hours says little about a disk that is still half empty.
      - alert: KeelFSDiskFillingUp
        expr: |
          min by (cluster, node) (
            predict_linear(keelfs_disk_available_bytes[6h], 4 * 86400) < 0
            and last_over_time(keelfs_disk_available_bytes[2m]) / last_over_time(keelfs_disk_size_bytes[2m]) < 0.4
          )
          unless on (cluster, node) ALERTS{alertname="KeelFSDiskFull", alertstate="firing"}
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of node {{ $labels.node }} in cluster {{ $labels.cluster }} will be full within 4 days."
          runbook: docs/operations/runbook/disk-filling-up.md

      # A state may be larger than memory, as long as the part in use fits.
      - alert: KeelFSStateExceedsMemory
        expr: |
          sum by (cluster, node) (rate(keelfs_state_page_faults_total[5m])) > 100
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} in cluster {{ $labels.cluster }} lacks memory, and keeps reading its state from the disk."
          runbook: docs/operations/runbook/state-exceeds-memory.md

      - alert: KeelFSCatalogBehind
        expr: |
          max by (cluster, group) (last_over_time(keelfs_catalog_behind_seconds[2m])) > 0
          unless on (cluster) ALERTS{alertname="KeelFSNoLeader", alertstate="firing", group=~"1|"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Revoked grants do not reach cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }}, which cannot copy the catalog."
          runbook: docs/operations/runbook/catalog-behind.md

      # ---- Volumes

      - alert: KeelFSVolumeQuarantined
        expr: |
          max by (cluster, volume) (last_over_time(keelfs_volume_quarantined[2m])) == 1
          unless on (cluster) cluster:keelfs_mirror_halted:max
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.volume }} in cluster {{ $labels.cluster }} is damaged and read-only."
          runbook: docs/operations/runbook/volume-quarantined.md

      # A share, because a busy S3 service always refuses some requests.
      - alert: KeelFSStoreErrors
        expr: |
          sum by (cluster, volume) (rate(keelfs_mounts_store_errors_total[2m]))
            / sum by (cluster, volume) (rate(keelfs_mounts_store_duration_seconds_count[2m]))
            > 0.05
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to the object store of volume {{ $labels.volume }}
            in cluster {{ $labels.cluster }} fail.
          runbook: docs/operations/runbook/store-errors.md

      - alert: KeelFSIOErrors
        expr: |
          sum by (cluster, volume) (rate(keelfs_mounts_errors_total[5m])) > 0
          unless on (cluster, volume) ALERTS{alertname=~"KeelFSStoreErrors|KeelFSVolumeQuarantined", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Programs keep getting I/O errors on volume {{ $labels.volume }} in cluster {{ $labels.cluster }}."
          runbook: docs/operations/runbook/io-errors.md

      - alert: KeelFSFilesSetAside
        expr: |
          sum by (cluster, volume) (increase(keelfs_mounts_set_aside_files_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A mount has set files aside that volume {{ $labels.volume }} in cluster {{ $labels.cluster }} refused."
          runbook: docs/operations/runbook/files-set-aside.md

      # The volumes of a Raft group share their backups, so there is one alert for all. `keelfs status` lists them.
      - alert: KeelFSNoBackup
        expr: |
          max by (cluster, group) (last_over_time(keelfs_volume_unprotected{loss="servers"}[2m])) == 1
          unless on (cluster, group) ALERTS{alertname="KeelFSReadOnly", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No backup is known to protect the volumes of cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }}."
          runbook: docs/operations/runbook/no-backup.md

      # A new leader counts the lag from zero. So its limit must stay well below two minutes.
      - alert: KeelFSBackupTooOld
        expr: |
          max by (cluster, group) (
            (last_over_time(keelfs_volume_server_loss_seconds[2m]) > 60 or last_over_time(keelfs_backup_failing[2m]) == 1)
            unless on (cluster, volume) ALERTS{alertname=~"KeelFSStoreErrors|KeelFSVolumeQuarantined", alertstate="firing"}
          )
          unless on (cluster, group) ALERTS{alertname=~"KeelFSReadOnly|KeelFSNoBackup", alertstate="firing"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The backups of cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} are behind or fail."
          runbook: docs/operations/runbook/backup-too-old.md

      - alert: KeelFSRestoreUnproven
        expr: |
          max by (cluster, group) (
            last_over_time(keelfs_backup_rehearsal_failed[2m]) == 1
            or last_over_time(keelfs_backup_unrehearsed_seconds[2m]) > 7 * 86400
          )
          unless on (cluster, group) ALERTS{alertname=~"KeelFSReadOnly|KeelFSNoBackup|KeelFSBackupTooOld", alertstate="firing"}
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "The last rehearsal of a restore of cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} has failed, or is a week old."
          runbook: docs/operations/runbook/restore-unproven.md

      - alert: KeelFSSnapshotsOverdue
        expr: |
          max by (cluster, group, volume) (last_over_time(keelfs_snapshot_schedule_overdue_seconds[2m])) > 0
          unless on (cluster, group) ALERTS{alertname="KeelFSReadOnly", alertstate="firing"}
          unless on (cluster) ALERTS{alertname="KeelFSDiskFull", alertstate="firing"}
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A schedule of snapshots in volume {{ $labels.volume }} of cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} fails."
          runbook: docs/operations/runbook/snapshots-overdue.md

      - alert: KeelFSQuotaNearlyFull
        expr: |
          max by (cluster, volume, kind) (last_over_time(keelfs_quota_max_usage_ratio[2m])) > 0.9
          unless on (cluster) cluster:keelfs_mirror_halted:max
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            A {{ $labels.kind }} limit of volume {{ $labels.volume }} in cluster {{ $labels.cluster }}
            is {{ $value | humanizePercentage }} full.
          runbook: docs/operations/runbook/quota-nearly-full.md

      # ---- Clients

      # One refusal is somebody's typing error. Repeated ones are a service that cannot start.
      - alert: KeelFSSessionsRefused
        expr: sum by (cluster, reason) (rate(keelfs_sessions_refused_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} keeps refusing mounts: {{ $labels.reason }}."
          runbook: docs/operations/runbook/sessions-refused.md

      # One alert for a cluster: its certificates are often made on the same day, and all end with their CA.
      - alert: KeelFSCertificateExpiring
        expr: |
          min by (cluster) (
            last_over_time({__name__=~"keelfs_(session_)?certificate_expiry_timestamp_seconds"}[2m])
          ) - time() < 90 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of cluster {{ $labels.cluster }} or of one of its mounts expires within 90 days."
          runbook: docs/operations/runbook/certificate-expiring.md

      - alert: KeelFSClockJumped
        expr: max by (cluster) (abs(last_over_time(keelfs_clock_jump_seconds[2m]))) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node's clock in cluster {{ $labels.cluster }} has jumped."
          runbook: docs/operations/runbook/clock-jumped.md

      # ---- Mirrors

      - alert: KeelFSMirrorHalted
        expr: cluster:keelfs_mirror_halted:max == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Mirror {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} has stopped following its source."
          runbook: docs/operations/runbook/mirror-halted.md

      # A new leader counts the source's silence from zero. So the limit on the lag must stay well below two minutes.
      - alert: KeelFSMirrorBehind
        expr: |
          max by (cluster, group) (
            last_over_time(keelfs_mirror_lag_seconds[2m]) > 60
            or last_over_time(keelfs_mirror_data_lag_seconds[2m]) > 3600
            or last_over_time(keelfs_mirror_data_failing[2m]) == 1
          )
          unless on (cluster, group) ALERTS{alertname="KeelFSMirrorHalted", alertstate="firing"}
          unless on (cluster) ALERTS{alertname="KeelFSDiskFull", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} does not keep up with its source."
          runbook: docs/operations/runbook/mirror-behind.md

      - alert: KeelFSMirrorLapsed
        expr: max by (cluster, group) (last_over_time(keelfs_mirrors_lapsed[2m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} no longer keeps deleted data for one of its mirrors."
          runbook: docs/operations/runbook/mirror-lapsed.md

      # Measured at the source, so it also fires if this Prometheus does not see the mirror. To have no mirror is no fault.
      - alert: KeelFSSiteAtRisk
        expr: |
          max by (cluster, group) (last_over_time(keelfs_volume_site_loss_seconds[2m])) > 3600
          unless on (cluster, group) ALERTS{alertname="KeelFSMirrorLapsed", alertstate="firing"}
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "With its site, cluster {{ $labels.cluster }}{{ with $labels.group }} (Raft group {{ . }}){{ end }} would lose the changes of {{ $value | humanizeDuration }}."
          runbook: docs/operations/runbook/site-at-risk.md
