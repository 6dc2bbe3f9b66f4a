# A query for collectors under the official supervisor. Prometheus must scrape their own metrics, which are on port 8888.
#   kubectl patch fleet edge -n telemetry --type=merge --patch-file delivered.yaml
spec:
  rollout:
    queries:
    # For each signal: the share of the items that have left the collectors with the update. The counters begin again with
    # each start, so the query needs no range. A counter that has never grown is absent, and `debug` counts as sent.
    - name: delivered
      min: "0.5"
      delay: 1m
      query: |
        avg by (signal) (clamp_max(
          (
            sum by (job, instance, signal) (label_replace({__name__=~"otelcol_exporter_sent_.+", exporter!~"debug(/.*)?"},
              "signal", "$1", "__name__", ".*_(spans|metric_points|log_records).*"))
            or 0 * sum by (job, instance, signal) (label_replace({__name__=~"otelcol_receiver_(accepted|refused)_.+"},
              "signal", "$1", "__name__", ".*_(spans|metric_points|log_records).*"))
          ) / (
            sum by (job, instance, signal) (label_replace({__name__=~"otelcol_receiver_(accepted|refused)_.+"},
              "signal", "$1", "__name__", ".*_(spans|metric_points|log_records).*")) > 0
          )
          and on (job, instance) target_info{service_instance_id=~"$updated"},
          1
        ))
