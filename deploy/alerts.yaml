# Alert rules for Prometheus; see docs/monitoring.md.
groups:
  - name: flowfabric
    rules:
      - alert: ExecutionsFailing
        expr: |
          sum by (kind) (rate(ff_execution_ended_total{outcome=~"failed|expired"}[15m]))
            / sum by (kind) (rate(ff_execution_ended_total{outcome!~"cancelled|skipped"}[15m])) > 0.05
        for: 5m
        annotations:
          summary: "More than 5% of the runs of {{ $labels.kind }} fail"
      - alert: RunsHeldBack
        # A run is not counted while a worker tries it again, so look back over several scrapes.
        expr: max by (lane) (max_over_time(ff_held_back[5m])) > 0
        for: 10m
        annotations:
          summary: "Runs in the lane {{ $labels.lane }} are held back; see flowfabric list --held-back"
      - alert: RetentionBehind
        expr: max(ff_retention_overdue_seconds) > 600
        for: 30m
        annotations:
          summary: "Finished runs are not removed in time, so the store grows; see Sizing in the deployment guide"
      - alert: EventLogBehind
        expr: max(ff_scanner_lag_seconds{scanner="event_log_trimmer"}) > 600
        for: 30m
        annotations:
          summary: "Old events are not removed in time, so the store grows; see Sizing in the deployment guide"
      - alert: WaitsRepaired
        # The second part covers a process that repairs before its first scrape.
        expr: |
          increase(ff_wait_repairs_total[1h]) > 0
            or (ff_wait_repairs_total > 0 unless ff_wait_repairs_total offset 1h)
        annotations:
          summary: "Runs had missed their wake-up, and were woken; check whether the store has lost commits in a failover"
      - alert: RunsFailingTries
        # A step that polls with Retry is failing too, so keep "for" above your longest normal wait.
        # The last value bridges the restart of the only process that reports it.
        expr: max(last_over_time(ff_executions_failing[2m])) > 0
        for: 15m
        annotations:
          summary: "Runs fail and wait for their next try; see flowfabric list --failing"
      - alert: RunsWithoutWorker
        expr: max by (lane) (ff_queue_unserved) > 0
        for: 5m
        annotations:
          summary: "Runs wait in the lane {{ $labels.lane }}, and no live worker can run them; see flowfabric workers list"
      - alert: BacklogGrowing
        # This compares the lowest depth of the last ten minutes with that of the ten before, which a burst
        # raises only once. Counting stops at 20,000, so a queue of that length may be growing unseen.
        expr: |
          min_over_time(max by (lane) (ff_queue_depth)[10m:1m]) > 100
            > min_over_time(max by (lane) (ff_queue_depth)[10m:1m] offset 10m) + 10
            or min_over_time(max by (lane) (ff_queue_depth)[10m:1m]) >= 20000
        for: 20m
        annotations:
          summary: "The workers of the lane {{ $labels.lane }} do not keep up; see flowfabric kinds"
      - alert: StoreUnreachable
        # It is not by instance, because processes that are replaced during an outage would start it anew.
        expr: count by (job) (ff_store_up == 0)
        for: 2m
        annotations:
          summary: "Processes of the job {{ $labels.job }} cannot read the store; their logs say why"
      - alert: ProcessDown
        # A target is ours by the job name of prometheus.yaml, or by a counter that all our processes export.
        expr: |
          up{job="flowfabric"} == 0
            or (up == 0 and on (job, instance) last_over_time(ff_wait_repairs_total[1d]))
        for: 5m
        annotations:
          summary: "The worker or server at {{ $labels.instance }} does not answer Prometheus"
      - alert: StoreUnmonitored
        # Service discovery drops dead processes, which then have no "up" that could be 0.
        expr: absent(ff_store_up) and on () last_over_time(ff_store_up[1d])
        for: 5m
        annotations:
          summary: "No worker or server reports on the store any more; all of them may be dead"
