# Alerting rules for Prometheus. Name this file in `rule_files`, or put its groups into the `spec` of a PrometheusRule.
# The labels `job` and `namespace` tell clusters apart.
groups:
  - name: casty_trio
    rules:
      - alert: CastySplitCluster
        expr: |
          count by (job, namespace, system) (
            count by (job, namespace, system, cluster_id) (casty_node_info{cluster_id!=""})
          ) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The nodes of {{ $labels.system }} form {{ $value }} clusters. Compare cluster_id in casty_node_info."
          description: >-
            An entity may run once in each cluster. Stop the nodes of the smaller one. Then check the network, and that all
            nodes have the same store, or the same discovery and a required quorum of more than half of them.

      - alert: CastyNodeFrozenOrLost
        expr: |
          max by (job, namespace, instance, node) (max_over_time(casty_node_info[1d])) and on (job, instance) up == 0
        for: 1m
        labels: { severity: critical, cause: no_reply }
        annotations:
          summary: "{{ $labels.node }} does not reply at {{ $labels.instance }}. Look at its process and its log."
          description: If its event loop is blocked, the log names the actor and the line.

      - alert: CastyNodeFrozenOrLost
        expr: casty_event_loop_lateness_seconds > 5
        labels: { severity: warning, cause: late_event_loop }
        annotations:
          summary: "The event loop of {{ $labels.node }} was {{ $value | humanizeDuration }} late. Look at its log."
          description: >-
            The log names the actor and the line that has blocked the event loop. If it names none, check whether the process
            gets enough CPU time.

      - alert: CastyNodeFrozenOrLost
        expr: max by (job, namespace) (casty_unreachable_members) > 0
        for: 1m
        labels: { severity: critical, cause: unreachable }
        annotations:
          summary: "Members are unreachable, and were not removed. `casty-trio members` names them."
          description: Their entities do not reply. If such a node has ended, remove it with `casty-trio down NODE` (the nodes need --client-operate).

      - alert: CastyStuckEntity
        expr: casty_oldest_queued_message_age_seconds > 30 or casty_oldest_handler_age_seconds > 300
        labels: { severity: warning }
        annotations:
          summary: >-
            A message to {{ $labels.type }} on {{ $labels.node }} has waited for {{ $value | humanizeDuration }}.
            `casty-trio top` names the entity.
          description: >-
            A handler hangs, or an entity gets more messages than it can handle. `casty-trio inspect TYPE/ID` shows its
            mailbox, and the line at which it waits. If calls wait at the limit of a reentrant method, `top` names the method.

      - alert: CastyStalledStore
        expr: casty_store_oldest_unstored_change_age_seconds > 3 or casty_store_oldest_load_age_seconds > 3
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} has waited for its store for {{ $value | humanizeDuration }}. Look at the database."
          description: Durable entities do not reply meanwhile. `casty-trio top` shows the last error of the store.

      - alert: CastyStoreUnavailable # a node that only runs jobs has no changes or loads that wait
        expr: count by (job, namespace) (casty_store_available == 0)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The store is unavailable for {{ $value }} of the nodes. Look at the database."
          description: These nodes start no jobs and store no results. Their logs and the dashboard show the error.

      - alert: CastySingletonDown # averages, because a singleton that keeps failing runs for a moment after each back-off
        expr: |
          max by (job, namespace, type) (avg_over_time(casty_singleton_down[2m])) > 0.5
            unless sum by (job, namespace, type) (avg_over_time(casty_running_actors{kind="singleton"}[2m])) > 0.5
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The singleton {{ $labels.type }} does not run. If it has failed, `casty-trio top` shows the error."
          description: Check that a node with its role spawns it, that its lease is free, and that all members are reachable.

      - alert: CastyFailingAsks
        expr: |
          sum by (job, namespace) (rate(casty_asks_total{outcome!~"ok|application_error|cancelled"}[2m]))
            / sum by (job, namespace) (rate(casty_asks_total[2m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the asks fail. `casty-trio top` names failing and stuck entities."
          description: The label `outcome` of casty_asks_total says how they fail.

      - alert: CastyFailingHandlers # tells and timers fail without an ask
        expr: |
          sum by (job, namespace, type) (rate(casty_failures_total[2m]))
            / sum by (job, namespace, type) (rate(casty_handled_messages_total[2m])) > 0.01
        for: 5m
        labels: { severity: warning, cause: frequent_failures }
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the handlers of {{ $labels.type }} fail. `casty-trio top` names the entities.
          description: >-
            The log of the node has the traceback. An Actor without a strategy keeps its object after a failure, and so it
            also keeps a broken connection.

      # The rule above misses a type that is called only every few minutes, for example by a timer. One failure stays in this
      # range for less time than `for` demands, so it fires no alert.
      - alert: CastyFailingHandlers
        expr: |
          sum by (job, namespace, type) (rate(casty_failures_total[20m]))
            / sum by (job, namespace, type) (rate(casty_handled_messages_total[20m])) > 0.5
        for: 30m
        labels: { severity: warning, cause: lasting_failures }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the handlers of {{ $labels.type }} fail. Most have failed for half an hour."
          description: >-
            The log of the node has the traceback. An Actor without a strategy keeps its object after a failure, and so it
            also keeps a broken connection.

      # At least three have failed, and more than have completed. A new node may work off a backlog before its first scrape,
      # which is not an increase. So a new series counts with its whole value.
      - alert: CastyMostJobsFail
        expr: |
          sum by (job, namespace, type) (
            (max_over_time(casty_workflows_ended_total{status="failed"}[10m]) unless casty_workflows_ended_total offset 10m)
              or increase(casty_workflows_ended_total{status="failed"}[10m])
          ) >= 3
          > sum by (job, namespace, type) (
            (max_over_time(casty_workflows_ended_total{status="completed"}[10m]) unless casty_workflows_ended_total offset 10m)
              or increase(casty_workflows_ended_total{status="completed"}[10m])
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: >-
            Most recent jobs or workflows of {{ $labels.type }} have failed.
            `casty-trio workflows {{ $labels.type }} --status failed` lists them.
          description: They get no further attempts. Remove the cause, and retry them.

      - alert: CastyPausedWorkflows # each node counts those of the whole cluster
        expr: max by (job, namespace, type) (casty_paused_workflows) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            Workflows of {{ $labels.type }} are paused. `casty-trio workflows {{ $labels.type }} --status paused` says why.
          description: They have lost nothing. Deploy a correction, or remove the cause and use `casty-trio resume TYPE/ID`.

      - alert: CastyFailingWorkflows
        expr: max by (job, namespace, type) (casty_failing_workflows) > 0
        labels: { severity: warning }
        annotations:
          summary: >-
            Steps of {{ $labels.type }} have been failing for ten minutes.
            `casty-trio workflows {{ $labels.type }} --problem failing` lists the workflows.
          description: They are retried until their attempts are used up. `casty-trio inspect TYPE/ID` shows the last failure.

      - alert: CastyHungWorkflows
        expr: max by (job, namespace, type) (casty_hung_workflows) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            Threads of {{ $labels.type }} have outlived their time limit.
            `casty-trio workflows {{ $labels.type }} --problem hung` lists the workflows.
          description: A workflow waits for its thread. Restart the node that `casty-trio inspect TYPE/ID` names.

      - alert: CastyUnservedWorkflows
        expr: max by (job, namespace, type) (casty_unserved_workflows) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Workflows of {{ $labels.type }} wait, because no node serves this type."
          description: Start a node that serves the class, or end them with `casty-trio cancel TYPE/ID`.

      - alert: CastyOldSnapshot
        expr: max by (job, namespace) (casty_store_old_snapshot) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A session of PostgreSQL holds an old snapshot, so workflows start more and more slowly.
          description: "`casty-trio top` names the session. End its transaction, or move it to a replica."

      - alert: CastyQueueStandsStill # each node reports the queues of the whole cluster
        expr: max by (job, namespace, queue) (casty_queue_blocked_keys) > 0
        for: 10m
        labels: { severity: warning, cause: blocked_keys }
        annotations:
          summary: "The queue {{ $labels.queue }} is blocked for some keys. `casty-trio queues` names them."
          description: >-
            With `limit_per_key=1`, workflows wait behind one that is paused, is failing, or has no node. Remove the cause,
            or cancel that one.

      - alert: CastyQueueStandsStill
        expr: |
          max by (job, namespace, queue) (
            casty_queue_standstill_seconds > 900
              unless (casty_queue_paused == 1 or casty_queue_blocked_keys > 0)
          )
        labels: { severity: warning, cause: no_free_place }
        annotations:
          summary: >-
            The queue {{ $labels.queue }} has admitted none of its waiting workflows for {{ $value | humanizeDuration }}.
          description: >-
            Workflows keep their places while they sleep or wait. `casty-trio workflows TYPE --status running` shows what
            they wait for, and `casty-trio queues limit` raises the limits.

      - alert: CastyQueueStandsStill
        expr: max by (job, namespace, queue) (casty_queue_queued_workflows > 0 and casty_queue_paused == 1)
        for: 60m
        labels: { severity: warning, cause: paused_queue }
        annotations:
          summary: "The queue {{ $labels.queue }} has been paused for an hour, and {{ $value }} workflows wait in it."
          description: "`casty-trio queues resume {{ $labels.queue }}` starts them."

      - alert: CastyScheduleFailed # the range keeps it firing while the only node restarts
        expr: max by (job, namespace, type) (max_over_time(casty_failed_schedules[2m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "The last scheduled run of {{ $labels.type }} has failed. `casty-trio top` names the schedule and the run."
          description: >-
            `casty-trio inspect TYPE/ID` shows the failure. The alert ends after a successful run, which
            `casty-trio schedules trigger NAME` can start.

      - alert: CastySkippedRuns # after a downtime, a node skips runs before its first scrape, which is not an increase
        expr: |
          sum by (job, namespace, type, reason) (
            increase(casty_skipped_runs_total[15m]) > 0
              or (casty_skipped_runs_total > 0 unless casty_skipped_runs_total offset 15m)
          )
        labels: { severity: warning }
        annotations:
          summary: "Planned runs of {{ $labels.type }} were skipped ({{ $labels.reason }}). The log names their times."
          description: >-
            With `overlap`, an earlier workflow has not ended. With `missed`, no node could start the run in time. With
            `failed`, the method of a recurring timer keeps failing. `casty-trio schedules trigger NAME` makes up for a run.

      - alert: CastyOutboxLag # one node is enough to empty it
        expr: min by (job, namespace) (casty_outbox_lag_seconds) > 60
        labels: { severity: warning }
        annotations:
          summary: "No node has emptied the outbox for {{ $value | humanizeDuration }}, so new work starts late."
          description: No row is lost. Either the store fails, and the log says why, or rows arrive faster than nodes move them.

      - alert: CastyMessagesRetrying # each node counts those of the whole store
        expr: max by (job, namespace) (casty_store_retrying_messages) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Tells or timers keep failing. `casty-trio state messages STORE` lists them with their errors.
          description: Each is tried again for about an hour, and later tells of its sender wait. Then it is set aside.

      - alert: CastyMessagesSetAside # each node counts those of the whole store
        expr: max by (job, namespace) (casty_store_set_aside_messages) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Stored messages could not be handled. `casty-trio state messages STORE --set-aside` lists them.
          description: They are not lost. Deploy a correction, and use `casty-trio state retry STORE NUMBER`.

      # If you renew certificates less than a week before their end, lower this limit.
      - alert: CastyCertificateExpires
        expr: casty_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.node }}, or an authority above it, ends within a week or has ended. Renew it."
          description: >-
            After the end, the node gets no new connections. If you have replaced its files already, its log says why it
            does not use them. Check the certificates of clients, too: they warn only in their own logs.
