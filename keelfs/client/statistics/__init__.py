"""What a mount measures about itself, for the leader, `keelfs client profile` and `keelfs client log`. A new counter needs:

1. a field of MountReport in protos/report.proto (`make protos`), which `Statistics.report` (reports.py) fills;
2. a row of COUNTERS and a field of TallySummary in metaserver/activity/mount_reports.py, so that the leader adds it up;
3. a row of _ROWS in keelfs/metrics/reports.py, and its lines in docs/reference/metrics.md.
"""
