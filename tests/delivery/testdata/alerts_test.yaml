# For `promtool test rules`. Each series has one sample per minute: first normal values, then the fault.
rule_files: [../../../charts/opamp-operator/files/alerts.yaml]
tests:
- interval: 1m
  input_series:
  - series: up{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "1x9 0x30"
  - series: up{job="opamp-operator",namespace="opamp-system",pod="b"}
    values: "1x19 0x20"
  alert_rule_test:
  - {alertname: OpampOperatorDown, eval_time: 24m, exp_alerts: []}
  - alertname: OpampOperatorDown
    eval_time: 26m
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations: {summary: "No replica of the operator is running."}
- interval: 1m
  input_series:
  - series: opamp_operator_leading{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "0x40"
  - series: opamp_operator_leading{job="opamp-operator",namespace="opamp-system",pod="b"}
    values: "1x19 0x20"
  alert_rule_test:
  - {alertname: OpampOperatorHasNoLeader, eval_time: 24m, exp_alerts: []}
  - alertname: OpampOperatorHasNoLeader
    eval_time: 26m
    exp_alerts:
    - exp_labels: {severity: critical, namespace: opamp-system}
      exp_annotations: {summary: "No replica is the leader, so edits and certificate renewals have no effect."}
- interval: 1m
  input_series:
  - series: opamp_operator_watch_age_seconds{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "30x19 150+60x20"
  alert_rule_test:
  - {alertname: OpampOperatorWatchIsStale, eval_time: 24m, exp_alerts: []}
  - alertname: OpampOperatorWatchIsStale
    eval_time: 26m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system, pod: a}
      exp_annotations: {summary: "A replica gets no updates from the API server."}
- interval: 1m
  input_series:
  - series: opamp_operator_revisions_missing{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "0x19 1x20"
  alert_rule_test:
  - {alertname: OpampRevisionIsMissing, eval_time: 24m, exp_alerts: []}
  - alertname: OpampRevisionIsMissing
    eval_time: 26m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system, pod: a}
      exp_annotations: {summary: "A replica cannot load the revision of a fleet."}
- interval: 1m
  input_series:
  - series: opamp_operator_server_certificate_not_after_seconds{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "605400x40"
  - series: opamp_operator_server_certificate_not_after_seconds{job="opamp-operator",namespace="opamp-system",pod="b"}
    values: "0x40"
  alert_rule_test:
  - {alertname: OpampServerCertificateExpires, eval_time: 24m, exp_alerts: []}
  - alertname: OpampServerCertificateExpires
    eval_time: 27m
    exp_alerts:
    - exp_labels: {severity: critical, namespace: opamp-system}
      exp_annotations: {summary: "The server's certificate expires in less than 7 days."}
- interval: 1m
  input_series:
  - series: opamp_operator_ca_not_after_timestamp_seconds{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "_x5 7776600x35"
  - series: opamp_operator_ca_not_after_timestamp_seconds{job="opamp-operator",namespace="opamp-system",pod="b"}
    values: "0x40"
  alert_rule_test:
  - {alertname: OpampCaExpires, eval_time: 24m, exp_alerts: []}
  - alertname: OpampCaExpires
    eval_time: 27m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system}
      exp_annotations: {summary: "The operator's CA expires in less than 90 days."}
- interval: 1m
  input_series:
  - series: opamp_operator_certificate_requests_pending{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "0x4 3x35"
  alert_rule_test:
  - {alertname: OpampCertificateRequestsWait, eval_time: 34m, exp_alerts: []}
  - alertname: OpampCertificateRequestsWait
    eval_time: 36m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system}
      exp_annotations: {summary: "Agents wait for their certificates."}
- interval: 1m
  input_series:
  - series: opamp_operator_authentications_total{job="opamp-operator",namespace="opamp-system",pod="a",outcome="Granted"}
    values: "0+600x40"
  - series: opamp_operator_authentications_total{job="opamp-operator",namespace="opamp-system",pod="a",outcome="Refused"}
    values: "0+3x19 120+60x20"
  alert_rule_test:
  - {alertname: OpampLoginsFail, eval_time: 33m, exp_alerts: []}
  - alertname: OpampLoginsFail
    eval_time: 37m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system}
      exp_annotations: {summary: "More than 6 logins fail per minute."}
- interval: 1m
  input_series:
  - series: opamp_operator_handshakes_total{job="opamp-operator",namespace="opamp-system",pod="a",outcome="Opened"}
    values: "0+600x40"
  - series: opamp_operator_handshakes_total{job="opamp-operator",namespace="opamp-system",pod="a",outcome="QueueFull"}
    values: "0x19 1+1x20"
  alert_rule_test:
  - {alertname: OpampConnectionLimitReached, eval_time: 29m, exp_alerts: []}
  - alertname: OpampConnectionLimitReached
    eval_time: 31m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system, pod: a}
      exp_annotations: {summary: "A replica refuses agents because it has reached a limit."}
- interval: 1m
  input_series:
  - series: opamp_operator_agents_without_object{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "0x19 7x20"
  alert_rule_test:
  - {alertname: OpampAgentsHaveNoObject, eval_time: 34m, exp_alerts: []}
  - alertname: OpampAgentsHaveNoObject
    eval_time: 36m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system}
      exp_annotations: {summary: "Some connected agents have no Agent object."}
- interval: 1m
  input_series:
  - series: opamp_operator_agent_writes_waiting{job="opamp-operator",namespace="opamp-system",pod="a"}
    values: "1000x19 1001x20"
  alert_rule_test:
  - {alertname: OpampStatusIsLate, eval_time: 34m, exp_alerts: []}
  - alertname: OpampStatusIsLate
    eval_time: 36m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: opamp-system, pod: a}
      exp_annotations: {summary: "The status of more than 1,000 agents waits to be written."}
- interval: 1m
  input_series:
  - series: opamp_operator_fleet_ready{job="opamp-operator",namespace="telemetry",fleet="edge",reason="RollingOut"}
    values: "0x19 stale"
  - series: opamp_operator_fleet_ready{job="opamp-operator",namespace="telemetry",fleet="edge",reason="RolledBack"}
    values: "_x20 0x20"
  alert_rule_test:
  - {alertname: OpampRolloutStopped, eval_time: 19m, exp_alerts: []}
  - alertname: OpampRolloutStopped
    eval_time: 22m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: telemetry, fleet: edge}
      exp_annotations: {summary: "A change has failed on the agents of a fleet."}
- interval: 1m
  input_series:
  - series: opamp_operator_rollout_step_age_seconds{job="opamp-operator",namespace="telemetry",fleet="edge"}
    values: "0+60x130"
  alert_rule_test:
  - {alertname: OpampRolloutIsSlow, eval_time: 120m, exp_alerts: []}
  - alertname: OpampRolloutIsSlow
    eval_time: 123m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: telemetry, fleet: edge}
      exp_annotations: {summary: "A step of a rollout has taken more than two hours."}
- interval: 1m
  input_series:
  - series: opamp_operator_fleet_agents{job="opamp-operator",namespace="telemetry",fleet="edge",state="Connected"}
    values: "100x40"
  - series: opamp_operator_fleet_agents{job="opamp-operator",namespace="telemetry",fleet="edge",state="Unhealthy"}
    values: "5x19 6x20"
  alert_rule_test:
  - {alertname: OpampAgentsAreUnhealthy, eval_time: 29m, exp_alerts: []}
  - alertname: OpampAgentsAreUnhealthy
    eval_time: 31m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: telemetry, fleet: edge}
      exp_annotations: {summary: "More than 5 % of the connected agents of a fleet are unhealthy."}
- interval: 1m
  input_series:
  - series: opamp_operator_fleet_agents{job="opamp-operator",namespace="telemetry",fleet="edge",state="Connected"}
    values: "100x40"
  - series: opamp_operator_fleet_agents{job="opamp-operator",namespace="telemetry",fleet="edge",state="LosingData"}
    values: "5x19 6x20"
  alert_rule_test:
  - {alertname: OpampAgentsLoseData, eval_time: 24m, exp_alerts: []}
  - alertname: OpampAgentsLoseData
    eval_time: 26m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: telemetry, fleet: edge}
      exp_annotations: {summary: "More than 5 % of the connected agents of a fleet do not deliver their data."}
- interval: 1m
  input_series:
  - series: opamp_operator_fleet_ready{job="opamp-operator",namespace="telemetry",fleet="edge",reason="AgentsUnknown"}
    values: "_x10 0x10"
  alert_rule_test:
  - {alertname: OpampAgentsAreUnknown, eval_time: 14m, exp_alerts: []}
  - alertname: OpampAgentsAreUnknown
    eval_time: 16m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: telemetry, fleet: edge}
      exp_annotations: {summary: "The leader has no news from a replica, or the operator lacks memory, so rollouts wait."}
