# Alert rules for Prometheus; see /usr/share/doc/k3s-server/docs/monitoring.md.
#
# Every server exports the conditions of the whole cluster, so a few rules cover all of them. `k3s-server status`
# shows the description and the fix of each condition. One Prometheus job corresponds to one cluster.
groups:
  - name: k3s-server
    rules:
      - alert: K3sServerCritical
        expr: max by (job, id, board) (k3s_server_condition{severity="critical"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.id }} on {{ or $labels.board "the cluster" }}'
          description: "`k3s-server status` on any server says what is wrong and what helps."

      - alert: K3sServerWarning
        expr: max by (job, id, board) (k3s_server_condition{severity="warning"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.id }} on {{ or $labels.board "the cluster" }}'
          description: "`k3s-server status` on any server says what is wrong and what helps."

      # This alert covers the case in which no server is left to export a condition.
      - alert: K3sServerSilent
        expr: count by (job) (last_over_time(k3s_server_conditions[1d])) unless count by (job) (k3s_server_conditions)
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: no server of the cluster reports
          description: "The boards are off, or Prometheus does not reach port 2381."

      # The threshold is above the number of changes that a rolling reboot causes.
      - alert: K3sServerLeaderChanges
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total[1h]) and k3s_server_raft_members) > 6
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: the leader changes again and again
          description: "Look at cables, switch and power supplies; `k3s-server status` names broken links."

      - alert: K3sServerNearQuota
        expr: >-
          max by (job) (etcd_mvcc_db_total_size_in_use_in_bytes / (etcd_server_quota_backend_bytes > 0) and k3s_server_raft_members)
          > 0.8
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: the datastore uses {{ $value | humanizePercentage }} of its quota
          description: "At the quota it refuses writes. Delete objects, or raise quota-backend-bytes in etcd-arg."
