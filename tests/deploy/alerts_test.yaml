# For `promtool test rules`: the rules with their real durations, in situations that take minutes.
rule_files: [../../deploy/alerts.yaml]
evaluation_interval: 15s
tests:
  - name: two cluster ids for a minute are a split cluster
    interval: 15s
    input_series:
      - { series: 'casty_node_info{job="a", instance="1", system="shop", cluster_id="aa"}', values: 1x20 }
      - { series: 'casty_node_info{job="a", instance="2", system="shop", cluster_id="bb"}', values: 1x20 }
    promql_expr_test:
      - { eval_time: 45s, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }
      - eval_time: 1m
        expr: count by (alertname, system) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastySplitCluster", system="shop"}', value: 1 }]

  - name: a node that has not joined, another system and another namespace are not a split cluster
    interval: 15s
    input_series:
      - { series: 'casty_node_info{job="a", instance="1", system="shop", cluster_id="aa"}', values: 1x20 }
      - { series: 'casty_node_info{job="a", instance="2", system="shop", cluster_id=""}', values: 1x20 }
      - { series: 'casty_node_info{job="a", instance="3", system="bank", cluster_id="bb"}', values: 1x20 }
      - { series: 'casty_node_info{job="a", instance="4", system="shop", cluster_id="cc", namespace="test"}', values: 1x20 }
    promql_expr_test:
      - { eval_time: 2m, expr: ALERTS, exp_samples: [] }

  - name: a target that is not a node does not count as a lost node
    interval: 15s
    input_series:
      - { series: 'casty_node_info{job="a", instance="1", node="n1", cluster_id="aa"}', values: 1 stale }
      - { series: 'up{job="a", instance="1"}', values: 1 0x20 }
      - { series: 'up{job="a", instance="2"}', values: 1 0x20 }
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastyNodeFrozenOrLost", instance="1", node="n1"}', value: 1 }]

  - name: a late event loop fires immediately, and an unreachable member after a minute
    interval: 15s
    input_series:
      - { series: 'casty_event_loop_lateness_seconds{job="a", instance="1"}', values: 6x3 0x20 }
      - { series: 'casty_unreachable_members{job="a", instance="1"}', values: 1x20 }
    promql_expr_test:
      - eval_time: 15s
        expr: count by (cause) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{cause="late_event_loop"}', value: 1 }]
      - eval_time: 1m
        expr: count by (cause) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{cause="unreachable"}', value: 1 }]

  - name: timeouts are failing asks after five minutes, and application errors are not
    interval: 15s
    input_series:
      - { series: 'casty_asks_total{job="a", outcome="ok"}', values: 0+98x30 }
      - { series: 'casty_asks_total{job="a", outcome="timeout"}', values: 0+2x30 }
      - { series: 'casty_asks_total{job="b", outcome="application_error"}', values: 0+100x30 }
      - { series: 'casty_asks_total{job="b", outcome="timeout"}', values: 0+1x30 }
    promql_expr_test:
      - { eval_time: 5m, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }
      - eval_time: 6m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastyFailingAsks", job="a"}', value: 1 }]

  - name: a type whose calls keep failing fires after five minutes, but neither one in a thousand nor a short outage does
    interval: 15s
    input_series:
      - { series: 'casty_handled_messages_total{job="a", type="broken"}', values: 0+150x160 }
      - { series: 'casty_failures_total{job="a", type="broken"}', values: 0+150x24 3600x135 }
      - { series: 'casty_handled_messages_total{job="a", type="rare"}', values: 0+1000x160 }
      - { series: 'casty_failures_total{job="a", type="rare"}', values: 0+1x160 }
      - { series: 'casty_handled_messages_total{job="a", type="outage"}', values: 0+150x4 600x155 }
      - { series: 'casty_failures_total{job="a", type="outage"}', values: 0+150x4 600x155 }
    promql_expr_test:
      - { eval_time: 5m, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }
      - eval_time: 40m
        expr: count by (alertname, type) (max_over_time(ALERTS{alertstate="firing"}[40m]))
        exp_samples: [{ labels: '{alertname="CastyFailingHandlers", type="broken"}', value: 1 }]

  - name: a timer that fails every ten minutes fires after half an hour, but not one that fails once
    interval: 1m
    input_series:
      - { series: 'casty_handled_messages_total{job="a", type="broken"}', values: 0 1x9 2x9 3x9 4x9 }
      - { series: 'casty_failures_total{job="a", type="broken"}', values: 0 1x9 2x9 3x9 4x9 }
      - { series: 'casty_handled_messages_total{job="a", type="once"}', values: 0 1x9 2x9 3x9 4x9 }
      - { series: 'casty_failures_total{job="a", type="once"}', values: 0 1x39 }
    promql_expr_test:
      - { eval_time: 30m, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }
      - eval_time: 40m
        expr: count by (alertname, type) (max_over_time(ALERTS{alertstate="firing"}[40m]))
        exp_samples: [{ labels: '{alertname="CastyFailingHandlers", type="broken"}', value: 1 }]

  - name: messages that are tried again fire only if the failures last
    interval: 15s
    input_series:
      - { series: 'casty_store_retrying_messages{job="a", instance="1"}', values: 2x40 }
      - { series: 'casty_store_retrying_messages{job="b", instance="2"}', values: 0x30 1x10 }
    promql_expr_test:
      - eval_time: 10m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastyMessagesRetrying", job="a"}', value: 1 }]

  - name: messages that are set aside fire once for the cluster, until they are resolved
    interval: 15s
    input_series:
      - { series: 'casty_store_set_aside_messages{job="a", instance="1"}', values: 2x240 0x4 }
      - { series: 'casty_store_set_aside_messages{job="a", instance="2"}', values: 2x240 0x4 }
      - { series: 'casty_store_set_aside_messages{job="b", instance="3"}', values: 0x244 }
    promql_expr_test:
      - eval_time: 1h
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastyMessagesSetAside", job="a"}', value: 1 }]
      - { eval_time: 61m, expr: ALERTS, exp_samples: [] }

  - name: paused workflows fire once for their type, for as long as they are paused
    interval: 15s
    input_series:
      - { series: 'casty_paused_workflows{job="a", instance="1", type="Checkout"}', values: 2x240 0x4 }
      - { series: 'casty_paused_workflows{job="a", instance="2", type="Checkout"}', values: 2x240 0x4 }
      - { series: 'casty_paused_workflows{job="a", instance="1", type="Refund"}', values: 0x244 }
    promql_expr_test:
      - eval_time: 1h
        expr: count by (alertname, type) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastyPausedWorkflows", type="Checkout"}', value: 1 }]
      - { eval_time: 61m, expr: ALERTS, exp_samples: [] }

  - name: failing, hung and unserved workflows and an old snapshot fire while they last
    interval: 1m
    input_series:
      - { series: 'casty_failing_workflows{job="a", instance="1", type="Mail"}', values: 2x10 0x2 }
      - { series: 'casty_failing_workflows{job="a", instance="2", type="Mail"}', values: 2x10 0x2 }
      - { series: 'casty_hung_workflows{job="a", instance="1", type="Scan"}', values: 1x10 0x2 }
      - { series: 'casty_unserved_workflows{job="a", instance="1", type="Fax"}', values: 1x10 stale }
      - { series: 'casty_store_old_snapshot{job="a", instance="1"}', values: 1x10 0x2 }
    promql_expr_test:
      - eval_time: 10m
        expr: count by (alertname, type) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="CastyFailingWorkflows", type="Mail"}', value: 1 }
          - { labels: '{alertname="CastyHungWorkflows", type="Scan"}', value: 1 }
          - { labels: '{alertname="CastyUnservedWorkflows", type="Fax"}', value: 1 }
          - { labels: '{alertname="CastyOldSnapshot"}', value: 1 }
      - { eval_time: 12m, expr: ALERTS, exp_samples: [] }

  - name: a queue that stands still fires once for the cluster, with its cause
    interval: 1m
    input_series:
      - { series: 'casty_queue_queued_workflows{job="a", instance="1", queue="blocked"}', values: 9x70 }
      - { series: 'casty_queue_blocked_keys{job="a", instance="1", queue="blocked"}', values: 2x70 }
      - { series: 'casty_queue_queued_workflows{job="a", instance="2", queue="blocked"}', values: 9x70 }
      - { series: 'casty_queue_blocked_keys{job="a", instance="2", queue="blocked"}', values: 2x70 }
      - { series: 'casty_queue_standstill_seconds{job="a", instance="1", queue="blocked"}', values: 0+60x70 }
      - { series: 'casty_queue_standstill_seconds{job="a", instance="1", queue="full"}', values: 0+60x70 }
      - { series: 'casty_queue_standstill_seconds{job="a", instance="2", queue="full"}', values: 0+60x70 }
      - { series: 'casty_queue_standstill_seconds{job="a", instance="1", queue="paused"}', values: 0+60x70 }
      - { series: 'casty_queue_queued_workflows{job="a", instance="1", queue="paused"}', values: 9x70 }
      - { series: 'casty_queue_paused{job="a", instance="1", queue="paused"}', values: 1x70 }
      - { series: 'casty_queue_standstill_seconds{job="a", instance="1", queue="moving"}', values: 5x70 }
      - { series: 'casty_queue_queued_workflows{job="a", instance="1", queue="moving"}', values: 9000x70 }
      - { series: 'casty_queue_queued_workflows{job="a", instance="1", queue="empty"}', values: 0x70 }
      - { series: 'casty_queue_paused{job="a", instance="1", queue="empty"}', values: 1x70 }
    promql_expr_test:
      - eval_time: 10m
        expr: count by (queue, cause) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{queue="blocked", cause="blocked_keys"}', value: 1 }]
      - eval_time: 65m
        expr: count by (queue, cause) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{queue="blocked", cause="blocked_keys"}', value: 1 }
          - { labels: '{queue="full", cause="no_free_place"}', value: 1 }
          - { labels: '{queue="paused", cause="paused_queue"}', value: 1 }

  - name: a skipped run fires for a while, even if it precedes the first scrape of its node
    interval: 1m
    input_series:
      - { series: 'casty_skipped_runs_total{job="a", instance="1", type="Report", reason="overlap"}', values: 0x20 1x40 }
      - { series: 'casty_skipped_runs_total{job="a", instance="2", type="Digest", reason="missed"}', values: _x20 7x40 }
      - { series: 'casty_skipped_runs_total{job="a", instance="2", type="Refund", reason="missed"}', values: _x20 0x40 }
    promql_expr_test:
      - eval_time: 25m
        expr: count by (alertname, type) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="CastySkippedRuns", type="Report"}', value: 1 }
          - { labels: '{alertname="CastySkippedRuns", type="Digest"}', value: 1 }
      - { eval_time: 40m, expr: ALERTS, exp_samples: [] }

  - name: the outbox lags only if no node empties it
    interval: 15s
    input_series:
      - { series: 'casty_outbox_lag_seconds{job="a", instance="1"}', values: 0+15x10 }
      - { series: 'casty_outbox_lag_seconds{job="b", instance="2"}', values: 0+15x10 }
      - { series: 'casty_outbox_lag_seconds{job="b", instance="3"}', values: 1x10 }
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastyOutboxLag", job="a"}', value: 1 }]

  - name: jobs that mostly fail fire for a while, even if they precede the first scrape of their node
    interval: 1m
    input_series:
      - { series: 'casty_workflows_ended_total{job="a", type="broken", status="failed"}', values: 0x20 3x20 }
      - { series: 'casty_workflows_ended_total{job="a", type="broken", status="completed"}', values: 900x40 }
      - { series: 'casty_workflows_ended_total{job="a", type="early", status="failed"}', values: _x20 231x20 }
      - { series: 'casty_workflows_ended_total{job="a", type="early", status="completed"}', values: _x20 0x20 }
      - { series: 'casty_workflows_ended_total{job="a", type="once", status="failed"}', values: 50x20 51x20 }
      - { series: 'casty_workflows_ended_total{job="a", type="once", status="completed"}', values: 900x40 }
      - { series: 'casty_workflows_ended_total{job="a", type="once_early", status="failed"}', values: _x20 1x20 }
      - { series: 'casty_workflows_ended_total{job="a", type="once_early", status="completed"}', values: _x20 0x20 }
      - { series: 'casty_workflows_ended_total{job="a", type="mostly_well", status="failed"}', values: _x20 0 5x20 }
      - { series: 'casty_workflows_ended_total{job="a", type="mostly_well", status="completed"}', values: _x20 90x20 }
    promql_expr_test:
      - eval_time: 23m
        expr: count by (alertname, type) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="CastyMostJobsFail", type="broken"}', value: 1 }
          - { labels: '{alertname="CastyMostJobsFail", type="early"}', value: 1 }
      - { eval_time: 32m, expr: ALERTS, exp_samples: [] }

  - name: a store that one node cannot reach fires, but a short failover does not
    interval: 15s
    input_series:
      - { series: 'casty_store_available{job="a", instance="1"}', values: 0x10 }
      - { series: 'casty_store_available{job="a", instance="2"}', values: 1x10 }
      - { series: 'casty_store_available{job="b", instance="3"}', values: 1 0x2 1x10 }
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname, job) (max_over_time(ALERTS{alertstate="firing"}[2m]))
        exp_samples: [{ labels: '{alertname="CastyStoreUnavailable", job="a"}', value: 1 }]

  - name: a singleton fires if it runs only for moments, but not if it moves, runs elsewhere, or was stopped
    interval: 30s
    input_series:
      - { series: 'casty_singleton_down{job="a", instance="1", type="failing"}', values: 1x2 0 1x2 0 1x2 }
      - { series: 'casty_running_actors{job="a", instance="1", type="failing", kind="singleton"}', values: 0x2 1 0x2 1 0x2 }
      - { series: 'casty_singleton_down{job="a", instance="1", type="moving"}', values: 1 1 0x10 }
      - { series: 'casty_running_actors{job="a", instance="1", type="moving", kind="singleton"}', values: 0 0 1x10 }
      - { series: 'casty_singleton_down{job="a", instance="1", type="elsewhere"}', values: 1x10 }
      - { series: 'casty_running_actors{job="a", instance="1", type="elsewhere", kind="singleton"}', values: 0x10 }
      - { series: 'casty_singleton_down{job="a", instance="2", type="elsewhere"}', values: 0x10 }
      - { series: 'casty_running_actors{job="a", instance="2", type="elsewhere", kind="singleton"}', values: 1x10 }
      - { series: 'casty_singleton_down{job="a", instance="1", type="stopped"}', values: 0x10 }
      - { series: 'casty_running_actors{job="a", instance="1", type="stopped", kind="singleton"}', values: 0x10 }
    promql_expr_test:
      - eval_time: 5m
        expr: count by (alertname, type) (max_over_time(ALERTS{alertstate="firing"}[5m]))
        exp_samples: [{ labels: '{alertname="CastySingletonDown", type="failing"}', value: 1 }]

  - name: a certificate fires from a week before its end until it is renewed, and also after its end
    interval: 1m
    input_series: # the clock starts at 0, and 605400 seconds are a week and ten minutes
      - { series: 'casty_certificate_expiry_timestamp_seconds{node="renewed"}', values: 605400x15 7776000x5 }
      - { series: 'casty_certificate_expiry_timestamp_seconds{node="expired"}', values: _x18 60x2 }
    promql_expr_test:
      - { eval_time: 9m, expr: ALERTS, exp_samples: [] }
      - eval_time: 11m
        expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="CastyCertificateExpires", node="renewed"}', value: 1 }]
      - eval_time: 20m
        expr: count by (node) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{node="expired"}', value: 1 }]
