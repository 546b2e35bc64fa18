# Alert rules for Prometheus; see docs/monitoring.md.
groups:
  - name: flowfabric
    rules:
      - alert: ExecutionsFailing
        expr: |
          sum by (kind) (rate(ff_execution_ended_total{outcome=~"failed|expired"}[15m]))
            / sum by (kind) (rate(ff_execution_ended_total{outcome=~"completed|failed|expired"}[15m])) > 0.05
        for: 5m
        annotations:
          summary: "More than 5% of the runs of {{ $labels.kind }} fail"
      - alert: RunsHeldBack
        # A run is not counted while a worker tries it again, so look back over several scrapes.
        expr: max by (lane) (max_over_time(ff_held_back[5m])) > 0
        for: 10m
        annotations:
          summary: "Runs in the lane {{ $labels.lane }} are held back; see flowfabric list --held-back"
