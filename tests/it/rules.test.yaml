# For `promtool test rules`.
rule_files: [../../packaging/prometheus/rules.yaml]
tests:
  - name: two servers report one condition, which is one alert; a board in its turn is none
    interval: 1m
    input_series:
      - series: k3s_server_condition{job="k3s",instance="pi-1",id="server-away",board="pi-3",severity="warning"}
        values: 1x10
      - series: k3s_server_condition{job="k3s",instance="pi-2",id="server-away",board="pi-3",severity="warning"}
        values: 1x10
      - series: k3s_server_condition{job="k3s",instance="pi-1",id="k3s-not-ready",board="pi-2",severity="notice"}
        values: 1x10
      - series: k3s_server_condition{job="k3s",instance="pi-1",id="no-quorum",severity="critical"}
        values: _x6 1x4
    alert_rule_test:
      - { eval_time: 4m, alertname: K3sServerWarning }
      - { eval_time: 4m, alertname: K3sServerCritical }
      - eval_time: 6m
        alertname: K3sServerWarning
        exp_alerts:
          - exp_labels: { job: k3s, id: server-away, board: pi-3, severity: warning }
            exp_annotations:
              summary: server-away on pi-3
              description: &status "`k3s-server status` on any server says what is wrong and what helps."
      - eval_time: 9m
        alertname: K3sServerCritical
        exp_alerts:
          - exp_labels: { job: k3s, id: no-quorum, severity: critical }
            exp_annotations: { summary: no-quorum on the cluster, description: *status }

  - name: one server is enough, and none is an alert
    interval: 1m
    input_series:
      - series: k3s_server_conditions{job="k3s",instance="pi-1",severity="warning"}
        values: 0x5 stale
      - series: k3s_server_conditions{job="k3s",instance="pi-2",severity="warning"}
        values: 0x20 stale
    alert_rule_test:
      - { eval_time: 19m, alertname: K3sServerSilent }
      - eval_time: 30m
        alertname: K3sServerSilent
        exp_alerts:
          - exp_labels: { job: k3s, severity: critical }
            exp_annotations:
              summary: no server of the cluster reports
              description: "The boards are off, or Prometheus does not reach port 2381."

  - name: metrics with etcd's names count only for our servers, and no quota is no alert
    interval: 1m
    input_series:
      - { series: 'k3s_server_raft_members{job="k3s",instance="pi-1"}', values: 3x60 }
      - { series: 'etcd_server_leader_changes_seen_total{job="k3s",instance="pi-1"}', values: 0x20 1+1x40 }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="k3s",instance="pi-1"}', values: 900x60 }
      - { series: 'etcd_server_quota_backend_bytes{job="k3s",instance="pi-1"}', values: 0x20 1000x40 }
      - { series: 'etcd_server_leader_changes_seen_total{job="etcd",instance="other"}', values: 0+1x60 }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd",instance="other"}', values: 900x60 }
      - { series: 'etcd_server_quota_backend_bytes{job="etcd",instance="other"}', values: 1000x60 }
    alert_rule_test:
      - { eval_time: 20m, alertname: K3sServerLeaderChanges }
      - { eval_time: 20m, alertname: K3sServerNearQuota }
      - eval_time: 50m
        alertname: K3sServerLeaderChanges
        exp_alerts:
          - exp_labels: { job: k3s, severity: warning }
            exp_annotations:
              summary: the leader changes again and again
              description: "Look at cables, switch and power supplies; `k3s-server status` names broken links."
      - eval_time: 50m
        alertname: K3sServerNearQuota
        exp_alerts:
          - exp_labels: { job: k3s, severity: warning }
            exp_annotations:
              summary: the datastore uses 90% of its quota
              description: "At the quota it refuses writes. Delete objects, or raise quota-backend-bytes in etcd-arg."
