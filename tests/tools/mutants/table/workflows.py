"""Mutants for workflows: docs/reference/semantics/workflows.md."""

from tests.tools.mutants.mutant import mutant

SAGA_LAW = "workflows/test_cancellation_laws.py::test_each_compensation_takes_effect_once_and_in_order"
CANCELLATION_LAW = "workflows/test_cancellation_laws.py::test_only_clean_up_starts_after_a_cancellation_or_a_timeout"
SIMULATED_WORKFLOWS = "sim/test_workflows.py::test_workflows_keep_their_guarantees_under_faults"
SIMULATED_JOBS = "sim/test_jobs.py::test_queues_and_schedules_keep_their_guarantees_under_faults"

MUTANTS = [
    mutant(
        "F1-reused-key",
        "a step reuses a key in silence",
        "workflows/handles/test_calls_of_steps.py::test_key_that_an_attempt_reuses_gets_one_warning",
        ("StepCalls.on_return", "self._on_reuse(...)", "None"),
    ),
    mutant(
        "F1-key-of-message",
        "the key of a message expires before its run ends",
        "workflows/handles/test_calls_of_steps.py::test_key_of_a_message_counts_until_the_run_ends",
        ("RunHandle._apply", "step_calls.get()", "None"),
    ),
    mutant(
        "F1-early-simulated",
        "a step starts before its commit",
        SIMULATED_WORKFLOWS,
        (
            "WorkflowTransaction.start_steps",
            "self.attempts.plan(attempt)",
            "self.attempts.plan(attempt), self.attempts.start_planned()",
        ),
    ),
    mutant(
        "F1-again-simulated",
        "a finished step runs again after a replay",
        SIMULATED_WORKFLOWS,
        (
            "Execution._deliver",
            "self.open.pop(number)",
            "self.open[number] if self.phase is REPLAYING and self.open[number].kind == 'step' else self.open.pop(number)",
        ),
    ),
    mutant(
        "F1-claim-simulated",
        "the store accepts a commit without its claim",
        SIMULATED_JOBS,
        ("RunChanges.commit", "(run.owner, run.last_commit) != (uid, commit.last_commit)", "False"),
    ),
    mutant(
        "F1-removed-simulated",
        "a step starts on a removed node",
        "sim/test_jobs.py::test_lone_node_that_is_replaced_during_a_pause_starts_no_step",
        ("StepAttempts._admit", "await self._node.wait_confirmed()", "None"),
    ),
    mutant(
        "F1-joined-after-pause",
        "a replaced node starts a step because a member has joined it after its pause",
        "workflows/test_confirmed_membership.py::test_old_exchange_suffices_only_with_heartbeats_ever_since",
        ("OwnershipGuard._would_notice_pause", "self.confirmed_with", "self._cluster.members"),
    ),
    mutant(
        "F2-repeated",
        "a call of a handle whose reply was lost takes effect again",
        "client/workflows/test_runs.py::test_message_whose_confirmation_is_lost_arrives_once",
        ("repeatable", "env.token(16).hex()", "''"),
    ),
    mutant(
        "F2-own",
        "a workflow starts its own id, and nothing happens",
        "workflows/handles/test_starts.py::test_workflow_that_starts_its_own_id_pauses",
        ("RunHandle._start", "refuse_own_start(...)", "None"),
    ),
    mutant(
        "F2-crash-simulated",
        "after a crash, only a message continues a workflow",
        SIMULATED_WORKFLOWS,
        ("_concerns_run", "state.phase is Phase.WORKING", "False"),
    ),
    mutant(
        "F2-wake-up-simulated",
        "a message that arrives during a release wakes nobody",
        SIMULATED_JOBS,
        ("RunChanges._next_stage", "run.event_count > max(...)", "False"),
    ),
    mutant(
        "F3",
        "a replay sends an open call again",
        "workflows/test_calls.py::test_call_that_was_sent_takes_effect_once_after_an_outage",
        (
            "RunLoader.replay",
            "transaction.track(request)",
            "transaction.messenger.send(execution.journal.operations[request.number], request.work, "
            "execution.journal.call_id(request.number)) if request.kind == 'call' else transaction.track(request)",
        ),
    ),
    mutant(
        "F4-fast-path",
        "a job that leaves its fast path does not find its step in the journal",
        "workflows/jobs/test_fast_path.py::test_job_is_the_same_without_its_fast_path",
        ("JobExecution._catch_up", "StoredOperations(self.journal.entries, self._retired)", "StoredOperations([], ())"),
    ),
    mutant(
        "F4-end",
        "a wait ends at the time that the replay computes",
        "workflows/test_repairs.py::test_wait_keeps_its_end",
        ("StoredWaits._bind", "wait.end", "handle.deadline"),
    ),
    mutant(
        "F4-order-simulated",
        "a replay applies the results in the order in which their operations have started",
        SIMULATED_WORKFLOWS,
        (
            "Execution.replay",
            "list(self.journal.entries)",
            "(lambda results: [next(results) if each.kind == 'ok' else each for each in self.journal.entries])"
            "(iter(sorted((each for each in self.journal.entries if each.kind == 'ok'), key=lambda each: each.number)))",
        ),
    ),
    mutant(
        "F5-generated",
        "a passivation starts the compensations",
        SAGA_LAW,
        ("Saga.__aexit__", "self._loop.is_closing", "False"),
    ),
    mutant(
        "F6-stored",
        "a step starts after cancel() has returned",
        "workflows/worker/test_stored_cancellation.py::test_no_step_starts_after_a_cancellation_is_stored",
        ("RunChanges.commit", "self._overtakes_cancel(commit)", "False"),
    ),
    mutant(
        "F6-shield",
        "the steps of a compensation are cancelled, too",
        "workflows/test_clean_up.py::test_clean_up_ignores_the_scope_that_has_caused_it",
        ("Saga.__aexit__", "lambda: None", "task.cancel"),
    ),
    mutant(
        "F6-keeps-bug",
        "a saga compensates for a bug",
        "workflows/test_sagas.py::test_bug_compensates_nothing",
        ("Saga.__aexit__", "_is_failure(error)", "True"),
    ),
    mutant(
        "F6-late-result",
        "a result swallows the cancellation",
        "workflows/test_sagas.py::test_result_wins_and_is_compensated",
        ("OperationWait._cancel_again", "self._task.cancel(self.message)", "False"),
    ),
    mutant(
        "F6-fallback",
        "each handler ignores the cancellation",
        "workflows/test_handlers.py::test_handler_of_a_late_error_starts_no_step",
        ("Execution._on_task_cancelled", "CancelledError", "BaseException"),
    ),
    mutant(
        "F6-order-generated",
        "the oldest compensation runs first",
        SAGA_LAW,
        ("Saga._take_due", "reversed(self._declared)", "self._declared"),
    ),
    mutant(
        "F6-twice-generated",
        "a late declaration repeats the other compensations",
        SAGA_LAW,
        ("Saga._take_due", "self._declared.clear()", "None"),
    ),
    mutant(
        "F6-cut-generated",
        "a cancellation reaches the compensations",
        SAGA_LAW,
        ("Saga.__aexit__", "lambda: None", "task.cancel"),
    ),
    mutant(
        "F6-result-generated",
        "a cancellation wins against a result",
        SAGA_LAW,
        ("Execution._deliver", "is_cancelled and request.is_interrupted", "request.is_interrupted"),
    ),
    mutant(
        "F6-fallback-generated",
        "a fallback starts steps after a cancellation",
        CANCELLATION_LAW,
        ("Execution._on_task_cancelled", "CancelledError", "BaseException"),
    ),
    mutant(
        "F6-lost-generated",
        "a result swallows a cancellation of asyncio",
        CANCELLATION_LAW,
        ("OperationWait._cancel_again", "self._task.cancel(self.message)", "None"),
    ),
    mutant(
        "F6-caught-generated",
        "run catches a bug that has left a saga",
        "workflows/test_cancellation_laws.py::test_no_workflow_ends_with_a_due_compensation",
        ("Saga._take_due", "self._pause(self._bug)", "None"),
    ),
    mutant(
        "F6-timeout",
        "a compensated timeout pauses the workflow",
        "workflows/test_sagas.py::test_compensated_timeout_fails_the_workflow",
        ("Execution._ending_of", "is_compensated_timeout(self.loop, error)", "False"),
    ),
    mutant(
        "F7-result",
        "result() raises before the other nodes have tried",
        "workflows/worker/test_paused_results.py::test_result_waits_for_the_nodes_that_have_not_tried",
        ("StoredRuns._expects_try", "each.uid not in row.tried_by", "False"),
    ),
    mutant(
        "F7",
        "a bug in run ends the workflow",
        "workflows/test_deploys.py::test_bug_pauses_the_workflow_without_compensation",
        ("Execution._ending_of", "_pause_for(error)", "End('failed', cancelled('a bug'))"),
    ),
    mutant(
        "F7-generated",
        "a saga compensates for a bug",
        "workflows/test_cancellation_laws.py::test_bug_starts_no_compensation",
        ("Saga.__aexit__", "_is_failure(error)", "True"),
    ),
    mutant(
        "F7-damage",
        "a damaged row fails each exchange",
        "workflows/worker/test_odd_rows.py::test_damaged_row_pauses_only_its_own_workflow",
        ("SqlRuns._unless_damaged", "self._store.is_refusal(error)", "False"),
    ),
    mutant(
        "F8",
        "a replay with other arguments gets the stored result",
        "workflows/test_deploys.py::test_replay_with_other_arguments_pauses",
        ("StoredOperations.take", "arguments.comparison()", "lambda stored: True"),
    ),
    mutant(
        "F8-waits",
        "a replay ignores a wait that it has not found",
        "workflows/test_repairs.py::test_replay_that_cannot_tell_the_waits_apart_pauses",
        ("Execution._check_timers", "self.waits.lost()", "[]"),
    ),
    mutant(
        "F8-undone-generated",
        "a step takes the call id of an equal one that has failed",
        "workflows/test_cancellation_laws.py::test_step_after_a_compensation_has_its_effect",
        (
            "Execution.open_wanted",
            "request.repeats",
            "next((e.number for e in journal.entries if e.error and 'StepFailed' in e.error.classes[0]"
            " and journal.operations[e.number].arguments == request.arguments.encoded), 0)",
        ),
    ),
    mutant(
        "F8-left-simulated",
        "a replay ignores an operation that is left over",
        SIMULATED_WORKFLOWS,
        ("Execution.replay", "self._pause_for_difference(self._describe_left_over())", "pass"),
    ),
    mutant(
        "F9",
        "run gets the failure of a step without having asked for it",
        "workflows/test_steps.py::test_step_pauses_after_its_last_attempt_and_resume_gives_it_new_ones",
        ("StepRetries.on_failure", "attempt.work.options.on_failure != 'pause'", "True"),
    ),
    mutant(
        "F10-simulated",
        "a cancelled parent does not wait for its child, which outlives it",
        SIMULATED_WORKFLOWS,
        ("WorkflowTransaction._cancel", "self.messenger.cancel_child(...)", "self.end_operation(number, None)"),
    ),
    mutant(
        "F11",
        "a workflow that crashes its node is never paused",
        "workflows/test_clusters.py::test_workflow_that_ends_its_node_again_and_again_waits_for_resume",
        ("RunInputs._load", "row.lone_crashes >= MAX_LONE_CRASHES", "False"),
    ),
    mutant(
        "F11-actors",
        "each replay repeats a tell of run",
        "workflows/test_actors_on_both_loops.py::test_use_of_an_actor_or_a_topic_pauses_before_it_has_an_effect",
        ("refuse_messages", "loop.refuse(...)", "None"),
    ),
    mutant(
        "F11-store",
        "run calls the store on the loop of the workflow",
        "workflows/test_actors_on_both_loops.py::test_read_of_the_store_pauses_in_run_and_works_in_a_step",
        ("StoreCalls._call", "refuse_in_workflow()", "None"),
    ),
    mutant(
        "F11-log",
        "a log handler tells an actor on the loop of the workflow",
        "workflows/test_actors_on_both_loops.py::test_log_handler_tells_an_actor",
        ("refuse_messages", "return loop is not None", "return False"),
    ),
    mutant(
        "F11-wrappers",
        "a decorator of Sentry exempts the I/O of run",
        "workflows/test_monitored_code.py::test_decorator_exempts_no_io",
        ("is_exempt", "name.startswith(WRAPPERS)", "False"),
    ),
    mutant(
        "F12",
        "a wrong key is stored as the outcome of a request, so no resume can get past it",
        "pydantic_ai/test_errors.py::test_wrong_key_pauses_immediately_and_resume_repeats_no_tool",
        ("_step_failure", "is_offered or is_outcome(error)", "True"),
    ),
    mutant(
        "F13-start",
        "a node that leaves starts new steps",
        "workflows/test_clusters.py::test_workflow_continues_on_the_next_node",
        ("Worker._run_node", "lambda: self.stop.has_started", "lambda: False"),
    ),
    mutant(
        "F13",
        "a stopping node cancels its steps after 20 s",
        "workflows/worker/test_stopping.py::test_stopping_node_finishes_its_step_and_starts_no_other",
        ("WorkerStop.wait", "settings.workflows.stop_timeout", "20"),
    ),
    mutant(
        "F13-entities",
        "the shards of the other nodes are abandoned when all nodes stop",
        "workflows/worker/test_stopping.py::test_step_of_a_stopping_node_can_call_entities",
        ("ShardHandOver.keep_types_available", "region.host_as_last_resort()", "None"),
    ),
    mutant(
        "F13-kill",
        "a kill during a stop counts as a crash",
        "workflows/worker/test_stopping.py::test_stops_count_neither_as_crashes_nor_as_attempts",
        (
            "Worker._register",
            "WorkerRow(self._cluster.runtime.uid, tuple(self.takes.types), expects_removal, self.takes.job_limits)",
            "WorkerRow(self._cluster.runtime.uid, tuple(self.takes.types), False, self.takes.job_limits)",
        ),
    ),
    mutant(
        "F14",
        "an interrupted step with attempts=1 runs again",
        "workflows/worker/test_lost_nodes.py::test_interrupted_step_with_one_attempt_waits_for_resume",
        ("WorkflowTransaction.record_starts", "attempt.work.options.attempts == 1", "False"),
    ),
    mutant(
        "F15",
        "a node keeps the workflows that wait for its slots",
        "workflows/worker/test_taking.py::test_node_that_joins_shares_a_burst",
        ("StepAttempts.only_waiting", "each.slot", "False"),
    ),
    mutant(
        "F16",
        "a worker uses its own wall clock",
        "workflows/worker/test_lost_nodes.py::test_wrong_clock_changes_neither_a_delay_nor_a_back_off",
        ("Worker._try_exchange", "result.now", "self._cluster.runtime.env.wall_time()"),
    ),
    mutant(
        "F17",
        "a step runs in the process of its node",
        "workflows/processes/test_children.py::test_jobs_wait_for_a_process_that_is_replaced_after_its_runs",
        ("ProcessPool.call", "not self._env.has_child_processes", "True"),
    ),
    mutant(
        "F18",
        "a message that was received stays in the inbox",
        "workflows/test_waiting.py::test_messages_are_received_once_and_in_order",
        ("WorkflowTransaction._receive", "self.run.inbox.remove(message)", "pass"),
    ),
    mutant(
        "F18-emptied",
        "a timeout of zero overtakes a stored message",
        "workflows/test_inbox.py::test_run_that_empties_its_inbox_loses_no_message",
        ("WorkflowTransaction.fire_timers", "execution.loop.timers.is_polling", "False"),
    ),
    mutant(
        "F18-committed",
        "a full inbox refuses committed messages",
        "workflows/test_inbox.py::test_committed_messages_enter_a_full_inbox_in_their_order",
        ("RunChanges._change", "not command.position", "True"),
    ),
    mutant(
        "F18-force",
        "a forced resume drops the messages that were received",
        "workflows/test_repairs.py::test_forced_resume_drops_no_message",
        ("WorkflowTransaction.skip", "each.number in receives", "False"),
    ),
    mutant(
        "F19-isolated",
        "a node that has lost its whole network keeps running its steps",
        "workflows/worker/test_lost_contact.py::test_healthy_node_continues_the_queue_of_a_half_lost_node",
        ("LostContactGuard._interrupt_steps", "run.attempts.interrupt_running()", "0"),
    ),
    mutant(
        "F14-each",
        "a pause names only one of the steps that resume() repeats",
        "workflows/jobs/test_advice.py::test_pause_names_each_interrupted_step",
        ("reason_of_paused_steps", '"; ".join(named)', 'next(named, "")'),
    ),
    mutant(
        "F2-other-arguments",
        "a second start of a job with other arguments is dropped in silence",
        "workflows/jobs/test_second_starts.py::test_start_with_other_arguments_is_refused_also_after_the_end",
        ("_name_other_value", "argument != first.argument", "False"),
    ),
]
