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
