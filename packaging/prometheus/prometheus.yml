# An example configuration of Prometheus for KeelFS (docs/operations/monitor.md). The alerts and the board rely on the job name
# `keelfs`, and on two labels of each node:
#   cluster   a name of your choice. A mirror is a cluster of its own
#   node      the node's name, as `keelfs status` shows it
# With several Raft groups, each group's process is a target of its own, and has a third label:
#   group     the number of its Raft group
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - keelfs-alerts.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]

scrape_configs:
  # List every node of every cluster.
  - job_name: keelfs
    static_configs:
      - {targets: ["10.0.0.1:7423"], labels: {cluster: main, node: n1}}
      - {targets: ["10.0.0.2:7423"], labels: {cluster: main, node: n2}}
      - {targets: ["10.0.0.3:7423"], labels: {cluster: main, node: n3}}

  # Optional. The leader has the sums of all mounts, so list only those that you want to see by themselves.
  - job_name: keelfs-mount
    static_configs:
      - {targets: ["10.0.0.4:7424"], labels: {cluster: main}}
