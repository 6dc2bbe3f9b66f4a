# A Prometheus rule file. Each alert has a section in docs/runbook.md and a test in tests/delivery/testdata/alerts_test.yaml.
groups:
- name: opamp-operator
  rules:
  - alert: OpampOperatorDown
    expr: absent(up{job="opamp-operator"} == 1)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: No replica of the operator is running.
  - alert: OpampOperatorHasNoLeader
    expr: sum by (namespace) (opamp_operator_leading{job="opamp-operator"}) == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: No replica is the leader, so edits and certificate renewals have no effect.
  - alert: OpampRolloutStopped
    expr: max by (namespace, fleet) (opamp_operator_fleet_ready{job="opamp-operator",reason=~"RolloutHalted|RolledBack|AgentsFailed|FailedInOtherFleets"}) == 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: A change has failed on the agents of a fleet.
  - alert: OpampRolloutIsSlow
    expr: max by (namespace, fleet) (opamp_operator_rollout_step_age_seconds{job="opamp-operator"}) > 7200
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: A step of a rollout has taken more than two hours.
  - alert: OpampAgentsAreUnhealthy
    expr: max by (namespace, fleet) (opamp_operator_fleet_agents{job="opamp-operator",state="Unhealthy"}) / max by (namespace, fleet) (opamp_operator_fleet_agents{job="opamp-operator",state="Connected"}) > 0.05
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: More than 5 % of the connected agents of a fleet are unhealthy.
  - alert: OpampAgentsLoseData
    expr: max by (namespace, fleet) (opamp_operator_fleet_agents{job="opamp-operator",state="LosingData"}) / max by (namespace, fleet) (opamp_operator_fleet_agents{job="opamp-operator",state="Connected"}) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: More than 5 % of the connected agents of a fleet do not deliver their data.
  - alert: OpampAgentsAreUnknown
    expr: max by (namespace, fleet) (opamp_operator_fleet_ready{job="opamp-operator",reason="AgentsUnknown"}) == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The leader has no news from a replica, or the operator lacks memory, so rollouts wait.
  - alert: OpampOperatorWatchIsStale
    expr: max by (namespace, pod) (opamp_operator_watch_age_seconds{job="opamp-operator"}) > 120
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A replica gets no updates from the API server.
  - alert: OpampRevisionIsMissing
    expr: max by (namespace, pod) (opamp_operator_revisions_missing{job="opamp-operator"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A replica cannot load the revision of a fleet.
  - alert: OpampServerCertificateExpires
    expr: min by (namespace) (opamp_operator_server_certificate_not_after_seconds{job="opamp-operator"} > 0) - time() < 7 * 86400
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: The server's certificate expires in less than 7 days.
  - alert: OpampCaExpires
    expr: max by (namespace) (opamp_operator_ca_not_after_timestamp_seconds{job="opamp-operator"} > 0) - time() < 90 * 86400
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The operator's CA expires in less than 90 days.
  - alert: OpampCertificateRequestsWait
    expr: max by (namespace) (opamp_operator_certificate_requests_pending{job="opamp-operator"}) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: Agents wait for their certificates.
  - alert: OpampLoginsFail
    expr: sum by (namespace) (rate(opamp_operator_authentications_total{job="opamp-operator",outcome!="Granted"}[5m])) > 0.1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: More than 6 logins fail per minute.
  - alert: OpampConnectionLimitReached
    expr: sum by (namespace, pod) (rate(opamp_operator_handshakes_total{job="opamp-operator",outcome=~"TooManyConnections|QueueFull|TooManyUnreported"}[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: A replica refuses agents because it has reached a limit.
  - alert: OpampAgentsHaveNoObject
    expr: sum by (namespace) (opamp_operator_agents_without_object{job="opamp-operator"}) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Some connected agents have no Agent object.
  - alert: OpampStatusIsLate
    expr: max by (namespace, pod) (opamp_operator_agent_writes_waiting{job="opamp-operator"}) > 1000
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The status of more than 1,000 agents waits to be written.
