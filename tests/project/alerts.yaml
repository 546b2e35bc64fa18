# Tests of deploy/alerts.yaml, for `make test-alerts`. Each series has one value a minute.
rule_files: [../../deploy/alerts.yaml]
evaluation_interval: 1m

tests:
  # Healthy systems, in which no alert fires at any time

  - name: a task that mostly ends with an error that it expects
    interval: 1m
    input_series:
      - {series: 'ff_execution_ended_total{kind="charge", outcome="expected_error"}', values: 0+100x120}
      - {series: 'ff_execution_ended_total{kind="charge", outcome="completed"}', values: 0+5x120}
      - {series: 'ff_execution_ended_total{kind="charge", outcome="failed"}', values: 0+1x120}
    promql_expr_test: &never
      - {expr: 'max_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 2h, exp_samples: []}

  - name: a burst that drains
    interval: 1m
    input_series:
      - {series: 'ff_queue_depth{lane="at once"}', values: 0x30 15000-150x100}
      - {series: 'ff_queue_depth{lane="over eight minutes"}', values: 0x30 1000+1000x7 8000-80x90}
      - {series: 'ff_queue_depth{lane="new"}', values: _x30 5000-50x100}
      - {series: 'ff_queue_depth{lane="beyond counting"}', values: 0x30 20000x20 19000-200x80}
    promql_expr_test: *never

  - name: queues that are short, steady or emptied again and again
    interval: 1m
    input_series:
      - {series: 'ff_queue_depth{lane="short"}', values: 0+2x50 100x70}
      - {series: 'ff_queue_depth{lane="steady"}', values: 500+0.5x120}
      - {series: 'ff_queue_depth{lane="batches"}', values: 900-100x9 1800-200x9 2700-300x9 3600-400x9 4500-500x9}
    promql_expr_test: *never

  - name: a lane that is paused, fills up without a worker, and is resumed
    interval: 1m
    input_series:
      - {series: 'ff_executions{lane="mail", state="eligible"}', values: 0+100x60 6000-100x59}
      - {series: 'ff_queue_depth{lane="mail"}', values: 0x60 6000-100x59}
      - {series: 'ff_queue_unserved{lane="mail"}', values: 0x120}
    promql_expr_test: *never

  - name: runs that sleep, with no worker
    interval: 1m
    input_series:
      - {series: 'ff_executions{lane="mail", state="delayed"}', values: 0+100x120}
      - {series: 'ff_queue_depth{lane="mail"}', values: 0x120}
      - {series: 'ff_queue_unserved{lane="mail"}', values: 0x120}
      - {series: ff_executions_failing, values: 0x120}
      - {series: 'ff_workers{state="live"}', values: 0x120}
    promql_expr_test: *never

  - name: a deployment that replaces the only worker and takes three minutes
    interval: 1m
    input_series:
      - {series: 'up{job="flowfabric", instance="old"}', values: 1x29 0 0 0 stale}
      - {series: 'ff_store_up{job="flowfabric", instance="old"}', values: 1x29 stale}
      - {series: 'up{job="flowfabric", instance="new"}', values: _x31 0 0 1x90}
      - {series: 'ff_store_up{job="flowfabric", instance="new"}', values: _x33 1x90}
    promql_expr_test: *never

  - name: the same deployment, as a server sees it
    interval: 1m
    input_series:
      - {series: 'ff_queue_depth{lane="mail"}', values: 0x29 200 400 600 300 0x90}
      - {series: 'ff_queue_unserved{lane="mail"}', values: 0x29 200 400 600 0x90}
    promql_expr_test: *never

  - name: a failover of the store
    interval: 1m
    input_series:
      - {series: 'ff_store_up{job="flowfabric"}', values: 1x29 0 0 1x90}
    promql_expr_test: *never

  - name: other people's targets that are down, also in a job that we share
    interval: 1m
    input_series:
      - {series: 'up{job="node", instance="a"}', values: 1x10 0x110}
      - {series: 'up{job="pods", instance="theirs"}', values: 1x10 0x110}
      - {series: 'up{job="pods", instance="ours"}', values: 1x120}
      - {series: 'ff_wait_repairs_total{job="pods", instance="ours"}', values: 0x120}
    promql_expr_test: *never

  - name: a step that polls for ten minutes, and a run that is held back for two
    interval: 1m
    input_series:
      - {series: ff_executions_failing, values: 0x9 1x10 0x20 3x10 0x70}
      - {series: 'ff_held_back{lane="mail"}', values: 0x9 1 1 0x110}
    promql_expr_test: *never

  - name: few failures, and a clean-up that is briefly late
    interval: 1m
    input_series:
      - {series: 'ff_execution_ended_total{kind="order", outcome="completed"}', values: 0+96x120}
      - {series: 'ff_execution_ended_total{kind="order", outcome="failed"}', values: 0+4x120}
      - {series: ff_retention_overdue_seconds, values: 0+60x30 0x90}
      - {series: 'ff_scanner_lag_seconds{scanner="event_log_trimmer"}', values: 0+60x30 0x90}
    promql_expr_test: *never

  # Incidents

  - name: runs keep failing their tries, through a restart of the process that reports them
    interval: 1m
    input_series:
      - {series: 'ff_executions_failing{instance="a"}', values: 0x9 120x4 stale 120x14 0x10}
    alert_rule_test:
      - {alertname: RunsFailingTries, eval_time: 24m}
      - alertname: RunsFailingTries
        eval_time: 25m
        exp_alerts:
          - exp_labels: {}
            exp_annotations:
              summary: Runs fail and wait for their next try; see flowfabric list --failing
      - {alertname: RunsFailingTries, eval_time: 31m}

  - name: one lane has no worker, which two processes report
    interval: 1m
    input_series:
      - {series: 'ff_queue_unserved{lane="mail", instance="a"}', values: 0x9 1x9 0x5}
      - {series: 'ff_queue_unserved{lane="mail", instance="b"}', values: 0x9 1x9 0x5}
      - {series: 'ff_queue_unserved{lane="default", instance="a"}', values: 0x25}
    alert_rule_test:
      - {alertname: RunsWithoutWorker, eval_time: 14m}
      - alertname: RunsWithoutWorker
        eval_time: 15m
        exp_alerts:
          - exp_labels: {lane: mail}
            exp_annotations:
              summary: Runs wait in the lane mail, and no live worker can run them; see flowfabric workers list
      - {alertname: RunsWithoutWorker, eval_time: 20m}

  - name: a backlog grows while its reporter is replaced, and then shrinks
    interval: 1m
    input_series:
      - {series: 'ff_queue_depth{lane="mail", instance="old"}', values: 0x19 0+50x20 stale}
      - {series: 'ff_queue_depth{lane="mail", instance="new"}', values: _x42 1100+50x28 2500-100x20}
    alert_rule_test:
      - {alertname: BacklogGrowing, eval_time: 50m}
      - alertname: BacklogGrowing
        eval_time: 54m
        exp_alerts: &backlog
          - exp_labels: {lane: mail}
            exp_annotations: {summary: The workers of the lane mail do not keep up; see flowfabric kinds}
      - {alertname: BacklogGrowing, eval_time: 82m}

  - name: a backlog soon grows beyond what is counted
    interval: 1m
    input_series:
      - {series: 'ff_queue_depth{lane="mail"}', values: 0x19 0+5000x4 20000x90}
    alert_rule_test:
      - {alertname: BacklogGrowing, eval_time: 52m, exp_alerts: *backlog}
      - {alertname: BacklogGrowing, eval_time: 110m, exp_alerts: *backlog}

  - name: the store is unreachable, and the process that noticed is replaced
    interval: 1m
    input_series:
      - {series: 'ff_store_up{job="shop", instance="a"}', values: 1x9 0 stale}
      - {series: 'ff_store_up{job="shop", instance="b"}', values: 1x10 0x4 1x5}
    alert_rule_test:
      - {alertname: StoreUnreachable, eval_time: 11m}
      - alertname: StoreUnreachable
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: shop}
            exp_annotations: {summary: Processes of the job shop cannot read the store; their logs say why}
      - {alertname: StoreUnreachable, eval_time: 16m}
      - {alertname: StoreUnmonitored, eval_time: 16m}

  - name: a process has died in a job of any name, and one of the shipped job has never started
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="a"}', values: 1x9 0x60}
      - {series: 'ff_wait_repairs_total{job="pods", instance="a"}', values: 0x9 stale}
      - {series: 'up{job="flowfabric", instance="b"}', values: _x10 0x60}
    alert_rule_test:
      - {alertname: ProcessDown, eval_time: 14m}
      - alertname: ProcessDown
        eval_time: 15m
        exp_alerts: &down
          - exp_labels: {job: pods, instance: a}
            exp_annotations: {summary: The worker or server at a does not answer Prometheus}
          - exp_labels: {job: flowfabric, instance: b}
            exp_annotations: {summary: The worker or server at b does not answer Prometheus}
      - {alertname: ProcessDown, eval_time: 70m, exp_alerts: *down}

  - name: every process has died, and service discovery has dropped them
    interval: 1m
    input_series:
      - {series: 'up{job="flowfabric", instance="a"}', values: 1x9 stale}
      - {series: 'ff_store_up{job="flowfabric", instance="a"}', values: 1x9 stale}
      - {series: 'ff_store_up{job="flowfabric", instance="b"}', values: _x60 1x5}
    alert_rule_test:
      - {alertname: StoreUnmonitored, eval_time: 14m}
      - alertname: StoreUnmonitored
        eval_time: 15m
        exp_alerts:
          - exp_annotations: {summary: No worker or server reports on the store any more; all of them may be dead}
      - {alertname: StoreUnmonitored, eval_time: 60m}

  - name: a tenth of a handler's runs fail
    interval: 1m
    input_series:
      - {series: 'ff_execution_ended_total{kind="order", outcome="completed"}', values: 0+90x20}
      - {series: 'ff_execution_ended_total{kind="order", outcome="failed"}', values: 0+10x20}
    alert_rule_test:
      - alertname: ExecutionsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {kind: order}
            exp_annotations: {summary: More than 5% of the runs of order fail}

  - name: a run stays held back between its tries
    interval: 1m
    input_series:
      - {series: 'ff_held_back{lane="mail"}', values: 1 1 0 1 1 1 0 1x10}
    alert_rule_test:
      - alertname: RunsHeldBack
        eval_time: 10m
        exp_alerts:
          - exp_labels: {lane: mail}
            exp_annotations: {summary: Runs in the lane mail are held back; see flowfabric list --held-back}

  - name: the removal of runs and events falls behind
    interval: 1m
    input_series:
      - {series: ff_retention_overdue_seconds, values: 0+60x45}
      - {series: 'ff_scanner_lag_seconds{scanner="event_log_trimmer"}', values: 0+60x45}
    alert_rule_test:
      - alertname: RetentionBehind
        eval_time: 41m
        exp_alerts:
          - exp_annotations:
              summary: Finished runs are not removed in time, so the store grows; see Sizing in the deployment guide
      - alertname: EventLogBehind
        eval_time: 41m
        exp_alerts:
          - exp_annotations:
              summary: Old events are not removed in time, so the store grows; see Sizing in the deployment guide

  - name: a wake-up is repaired
    interval: 1m
    input_series:
      - {series: 'ff_wait_repairs_total{instance="a"}', values: 0x9 1x70}
    alert_rule_test:
      - alertname: WaitsRepaired
        eval_time: 10m
        exp_alerts:
          - exp_labels: {instance: a}
            exp_annotations:
              summary: Runs had missed their wake-up, and were woken; check whether the store has lost commits in a failover
      - {alertname: WaitsRepaired, eval_time: 75m}
