"""Mutants for jobs, queues and schedules: docs/reference/semantics/jobs.md."""

from tests.tools.mutants.mutant import also_simulated, mutant

SIMULATED_JOBS = "sim/test_jobs.py::test_queues_and_schedules_keep_their_guarantees_under_faults"

MUTANTS = [
    mutant(
        "J1",
        "a queue admits one workflow too many",
        "workflows/queues/test_limits.py::test_workflows_over_the_limit_are_queued",
        ("RunTaker._has_room", "self._queue(run.queue).room > 0", "self._queue(run.queue).room >= 0"),
    ),
    mutant(
        "J1-key",
        "a key gets one place too many",
        "workflows/queues/test_limits.py::test_full_key_holds_up_no_other_key",
        ("QueueKey.__init__", "self._limit: int | None = limit", "self._limit = limit and limit + 1"),
    ),
    mutant(
        "J1-paused",
        "a paused queue admits workflows",
        "workflows/queues/test_limits.py::test_paused_queue_accepts_starts_and_admits_nobody",
        ("RunTaker._queue", "0 if is_paused else room", "room"),
    ),
    mutant(
        "J1-resumed",
        "a resumed workflow does not wait for its place",
        "workflows/queues/test_places.py::test_resumed_workflow_waits_for_a_place_and_goes_first",
        ("RunTaker._has_room", "run.needs_place", "run.is_new"),
    ),
    mutant(
        "J1-beside",
        "a paused workflow gives up its place while another step runs",
        "workflows/queues/test_places.py::test_steps_beside_a_paused_step_need_a_place",
        ("_set_status", "is_working or ...", "has_work or not (reason or only_backs_off or commit.is_hung)"),
    ),
    mutant(
        "J1-lock",
        "a take does not lock its queue",
        "stores/runs/test_races.py::test_take_under_way_keeps_other_workers_out_of_its_queue_but_no_start",
        ("QUOTAS", "pg_try_advisory_xact_lock({QUEUE_LOCKS}, hashtext(_name))", "true"),
    ),
    mutant(
        "J2",
        "the last start of a key goes first",
        "workflows/queues/test_limits.py::test_priority_overtakes_nothing_within_a_key",
        ("RunChanges._arrive", "self._value(...) or self._now", "self._value('SELECT -count(*) FROM casty_run')"),
    ),
    mutant(
        "J2-told",
        "told starts leave the outbox in the wrong order",
        "workflows/queues/test_limits.py::test_starts_that_one_method_tells_keep_their_order",
        ("deliver_commands", "commands.append(...)", "commands.insert(0, replace(command, position=position))"),
    ),
    mutant(
        "J2-priority",
        "the lowest priority goes first",
        "workflows/queues/test_limits.py::test_workflows_without_a_key_go_by_priority",
        ("RunChanges._start", "-command.priority", "command.priority"),
    ),
    mutant(
        "J2-skipped-queue",
        "a node takes the runs of a queue that it has not chosen",
        "stores/runs/test_contract.py::test_run_in_a_skipped_queue_is_left_to_other_workers",
        ("RunTaker._has_room", "run.queue in self._take.skipped_queues", "False"),
    ),
    mutant(
        "J3-unserved",
        "a workflow that no node serves keeps its place after a forced cancellation",
        "workflows/handles/test_many.py::test_forced_cancellation_ends_workflows_that_no_node_serves",
        ("RunChanges._cancel", "command.is_forced", "False"),
    ),
    mutant(
        "J3",
        "an ended workflow keeps its place",
        "workflows/queues/test_places.py::test_each_end_gives_the_place_back",
        (
            "RunChanges._end",
            "self._execute(...)",
            "self._execute(update.replace('place = NULL,', ''), outcome, self._now + retention, run.number)",
        ),
    ),
    mutant(
        "J3-deleted",
        "the workflows that wait for a deleted one do not continue",
        "workflows/queues/test_places.py::test_deleted_workflow_gives_its_place_back",
        ("RunChanges._change", "self._leave(...)", "None"),
    ),
    mutant(
        "J4-paused-child",
        "only the parent of a paused child is examined",
        "monitoring/workflows/test_held_up_workflows.py::test_paused_child_is_a_problem_of_the_queue_and_the_schedule",
        ("find_paused_children", "range(MAX_GENERATIONS)", "range(1)"),
    ),
    mutant(
        "J4",
        "a paused workflow keeps its place",
        "workflows/queues/test_places.py::test_paused_workflows_do_not_stop_their_queue",
        ("_set_status", "reason or only_backs_off or commit.is_hung", "only_backs_off or commit.is_hung"),
    ),
    mutant(
        "J4-back-off",
        "a workflow keeps its place between two attempts",
        "workflows/worker/test_failing_jobs.py::test_workflow_between_two_attempts_gives_its_place_up",
        ("_set_status", "reason or only_backs_off or commit.is_hung", "reason or commit.is_hung"),
    ),
    mutant(
        "J4-key",
        "a paused workflow gives up the place of its key",
        "workflows/queues/test_places.py::test_paused_workflow_keeps_only_the_place_of_its_key",
        ("QueueKey._has_room", "is_new and self._limit == 1", "False"),
    ),
    mutant(
        "J4-take-bytes",
        "a take reads arguments of any size",
        "stores/runs/test_bounds.py::test_take_ends_at_its_size",
        ("RunTaker._size_of", "int(size)", "0"),
    ),
    mutant(
        "J4-read-bytes",
        "an exchange reads events of any size",
        "stores/runs/test_bounds.py::test_large_events_come_in_pages",
        ("SqlRuns._read_held", "MAX_PAGE_BYTES // len(numbers)", "NO_LIMIT"),
    ),
    mutant(
        "J4-fan-out-writes",
        "each reply writes the row of its recipient",
        "stores/runs/test_cost.py::test_fan_out_writes_its_parent_once",
        ("CHANGE_FUNCTIONS", "EVENTS", "EVENTS.replace('RETURN ARRAY[_number]', 'RETURN casty_settle(ARRAY[_number])')"),
    ),
    mutant(
        "J4-join-backlog",
        "a join reads all runs with a key",
        "stores/runs/test_cost.py::test_job_reads_no_backlog",
        ("SqlRuns.register", "await self._has_unserved_head(name)", "True"),
    ),
    mutant(
        "J5",
        "the next limiter of a rate starts from zero",
        "workflows/test_rates_in_clusters.py::test_next_limiter_knows_the_uses_of_a_long_period",
        ("PermitPool.__init__", "sorted(reservation.uses)", "[]"),
    ),
    mutant(
        "J5-late",
        "a step uses its permit after the end of the loan",
        "workflows/test_rates_in_clusters.py::test_step_does_not_use_a_permit_from_before_a_pause",
        ("RateLine.use", "now >= self._valid_until", "False"),
    ),
    mutant(
        "J5-thread",
        "a thread that outlives its timeout does not count against limit_per_node",
        "workflows/test_step_limits.py::test_thread_keeps_its_place_after_its_timeout",
        ("StepAttempts._report", "self._notify()", "attempt.admission.close()"),
    ),
    mutant(
        "J6",
        "a recurring timer fires only once",
        "workflows/schedules/test_recurring_timers.py::test_timer_recurs_with_a_new_call_id_also_after_its_entity_has_stopped",
        ("RecurringTimers.on_tick", "self._set_tick(...)", "None"),
    ),
    mutant(
        "J7-twice-simulated",
        "a node that joins makes a schedule start its last planned time again",
        SIMULATED_JOBS,
        (
            "ScheduleEntity.declare",
            "self._follow(state.declarations)",
            "self._follow(state.declarations) or [self._start(state.definition, f'{run.id} {uid}', run.planned) "
            "for run in state.runs[-1:] if run.id.endswith('Z')]",
        ),
    ),
    mutant(
        "J7-never-simulated",
        "a planned time is skipped if its timer is a second late",
        SIMULATED_JOBS,
        ("ScheduleEntity.fire", "is_skipped(when, due.latest, now)", "now > due.latest + 1"),
    ),
    mutant(
        "J7-overlap-simulated",
        "a schedule starts a workflow beside the previous one",
        SIMULATED_JOBS,
        ("ScheduleEntity._find_obstacle", "'overlap' if has_overlap else None", "None"),
    ),
    mutant(
        "J8",
        "a daily job runs twice if its local time occurs twice",
        "workflows/schedules/test_times.py::test_daily_job_runs_once_a_day",
        ("_times_after", "len(matches.hours) == 24", "True"),
    ),
    mutant(
        "J8-hourly",
        "an hourly job leaves out the hour that occurs twice",
        "workflows/schedules/test_times.py::test_hourly_job_runs_once_in_each_real_hour",
        ("_times_after", "len(matches.hours) == 24", "False"),
    ),
    mutant(
        "J9",
        "an old node that restarts undoes a deploy",
        "workflows/schedules/test_declared_schedules.py::test_old_nodes_do_not_undo_a_deploy",
        ("Declarations.add", "report.when not in self.earlier", "True"),
    ),
    mutant(
        "J10",
        "the rows of the outbox are delivered again and again",
        "sql/test_moving_rows.py::test_call_arrives_once_and_within_a_second",
        (
            "move_outbox_rows",
            "database.execute('DELETE FROM casty_outbox WHERE channel <> 0 AND position <= ?', (last,))",
            "pass",
        ),
    ),
    mutant(
        "J10-flush",
        "a flush keeps the tasks that have left the outbox",
        "django/test_project.py::test_flush_removes_the_work_in_the_outbox_and_in_the_queues[sqlite]",
        ("_remove_runs", "'casty_run' in tables", "False"),
    ),
    mutant(
        "J10-schema",
        "sites with different search paths share their tasks",
        "django/test_project.py::test_each_kind_of_search_path_demands_a_schema_which_separates_the_sites",
        ("_schema", "'search_path' in server_settings(options)", "False"),
    ),
    mutant(
        "J10-import",
        "a row imports any module",
        "django/test_project.py::test_row_imports_only_a_module_that_declares_its_task",
        ("_may_import", "_Source(module).declares_task(name)", "True"),
    ),
    mutant(
        "J10-unknown",
        "a workflow whose start is in the outbox counts as unknown",
        "sql/test_moving_rows.py::test_workflow_in_the_outbox_is_not_unknown",
        ("StoredRuns._look_up", "found.has_commands", "False"),
    ),
    mutant(
        "J11",
        "first_time commits its row without the changes of the user",
        "sql/test_first_time.py::test_session_without_a_transaction_is_refused",
        ("_record_call", "not await driver.in_transaction()", "False"),
    ),
    mutant(
        "J12",
        "a client without nodes does not use its store",
        "client/test_without_nodes.py::test_start_without_nodes_runs_once_when_a_node_appears",
        ("ClientRuns.__init__", "directory is not None", "False"),
    ),
    mutant(
        "J12-store",
        "a client without nodes accepts a store that its cluster has never used",
        "client/test_without_nodes.py::test_wrong_name_or_store_is_refused_without_nodes",
        ("StoreDirectory._read", "bool(table.version)", "True"),
    ),
    mutant(
        "J13",
        "a batch whose reply was lost runs again",
        "client/workflows/test_runs.py::test_batch_whose_confirmation_is_lost_runs_once",
        ("_repeatable_start", "repeatable(...)", "command"),
    ),
    mutant(
        "J13-attempt",
        "a method that runs again repeats a batch with reuse_id",
        "workflows/handles/test_givers.py::test_each_command_of_each_giver_takes_effect_once",
        ("_repeatable_start", "keyed(...)", "command"),
    ),
    mutant(
        "J14",
        "a run absorbs a start although its cancellation is in the outbox",
        "stores/runs/test_contract.py::test_run_whose_cancellation_is_in_the_outbox_absorbs_no_start",
        ("RunChanges._absorb", "not has_commands", "True"),
    ),
    mutant(
        "J15",
        "a retry repeats a workflow that has completed",
        "workflows/handles/test_many.py::test_retry_runs_each_step_again_with_a_new_call_id",
        ("RunChanges._retry", "status not in ('failed', 'cancelled')", "False"),
    ),
    mutant(
        "J16",
        "an action changes only the first page of a search",
        "workflows/handles/test_many.py::test_search_continues_at_its_cursor_and_an_action_reaches_all_pages",
        ("change_page", "query_after(...)", "replace(query, before=1)"),
    ),
    mutant(
        "J16-cancelled",
        "a bulk retry undoes cancellations",
        "cli/test_bulk_actions.py::test_same_filter_changes_the_same_workflows",
        ("affected_statuses", "each != 'cancelled'", "True"),
    ),
    mutant(
        "J16-http",
        "an action over HTTP ignores an unknown argument",
        "web/test_arguments_of_actions.py::test_wrong_argument_is_refused",
        ("read_arguments", "name not in names", "False"),
    ),
    mutant(
        "J17",
        "a node takes jobs for which it has no slot",
        "workflows/jobs/test_waiting_jobs.py::test_control_reaches_the_waiting_jobs",
        ("JobSlots.add", "(*slots, STEP)", "(STEP,)"),
    ),
    mutant(
        "J17-exhausted",
        "the jobs of an exhausted rate fill their queue",
        "workflows/jobs/test_waiting_jobs.py::test_jobs_of_an_exhausted_rate_leave_their_queue_to_other_types",
        ("JobSlots.add", "rate.per < MAX_SPREAD_PERIOD", "True"),
    ),
    mutant(
        "J17-assigned",
        "a job loses its thread while it waits for a permit",
        "workflows/jobs/test_waiting_jobs.py::test_urgent_jobs_keep_their_thread_while_they_wait_for_permits",
        ("JobSlots.free", "each.pool == pool", "False"),
    ),
    mutant(
        "J17-rate",
        "jobs wait behind all steps that share their rate",
        "workflows/jobs/test_waiting_jobs.py::test_shared_rate_goes_by_priority_and_then_in_turns",
        ("PermitPool._ranks", "active[index].for_jobs", "False"),
    ),
]

MUTANTS += also_simulated(
    MUTANTS,
    ["J1", "J1-key", "J1-paused", "J1-resumed", "J1-beside", "J2", "J2-told", "J2-priority", "J3", "J3-deleted", "J4"],
    SIMULATED_JOBS,
)
