"""Mutants for monitoring: docs/reference/semantics/monitoring.md."""

from tests.tools.mutants.mutant import mutant

MUTANTS = [
    mutant(
        "M1",
        "a caller can invent the label of a method",
        "monitoring/test_prometheus.py::test_metrics_contain_nothing_that_a_caller_has_sent",
        ("_count_by_method", "meter.method(OTHER)", "meter.method(message.method)"),
    ),
    mutant(
        "M2",
        "a stored message loses its trace",
        "monitoring/test_traces_of_entities.py::test_one_trace_leads_from_fastapi_through_two_nodes_and_the_store",
        ("StateCodec.encode_message", "context is None", "True"),
    ),
    mutant(
        "M2-baggage",
        "a handler does not get the baggage of its message",
        "monitoring/test_baggage.py::test_method_sees_the_baggage_of_its_caller_and_passes_it_on",
        ("_context_after", "cause.baggage", "''"),
    ),
    mutant(
        "M2-workflow",
        "a workflow forgets the trace of its start",
        "monitoring/workflows/test_workflows.py::test_steps_and_calls_belong_to_the_trace_of_the_start_also_on_the_next_node",
        ("RunHandle._start", "runtime.tracer.current()", "None"),
    ),
    mutant(
        "M2-inherited",
        "an actor stays in the span of the code that has started it",
        "monitoring/test_traces_of_behaviors.py::test_actor_keeps_no_span_of_its_spawner_or_of_an_earlier_message",
        ("ActorCell.run", "leave_trace()", "pass"),
    ),
    mutant(
        "M2-endless",
        "a chain of timers is one endless trace",
        "monitoring/test_traces_of_entities.py::test_chain_of_timers_is_cut_into_traces_of_a_minute",
        ("Tracer._is_far", "MAX_CHAIN_DURATION", "LAST_TIME"),
    ),
    mutant(
        "M2-store",
        "the queries of the store make traces",
        "monitoring/test_traces_of_entities.py::test_store_with_an_instrumented_driver_makes_no_spans",
        ("untraced", "not _is_imported()", "True"),
    ),
    mutant(
        "M3",
        "a client that may inspect may also act",
        "monitoring/test_cluster_inspection.py::test_client_needs_one_permission_to_inspect_and_another_to_act",
        (
            "InspectionService._check_permission",
            "allows(access.client_inspect) and (not is_action)",
            "access.client_inspect",
        ),
    ),
    mutant(
        "M3-table",
        "a client without a permission may remove a member",
        "docs/test_security.py::test_each_cell_is_true",
        ("InspectionService._admit", "requests.EncodeStart", "requests.EncodeStart | requests.Down"),
    ),
    mutant(
        "M1-name",
        "the metrics show the name of an Actor",
        "node/objects/test_monitoring.py::test_actors_count_under_their_class_and_not_their_name",
        ("Meters.type_for", "label or name_pattern(name)", "name_pattern(name)"),
    ),
    mutant(
        "M3-http",
        "the admin app accepts requests without the token",
        "web/test_admin_app.py::test_strangers_get_only_probes_and_metrics_without_ids_and_states",
        ("Login.intercept", "await self._has_session(request)", "True"),
    ),
    mutant(
        "M3-logout",
        "the cookie of a session that has ended opens the dashboard of another node",
        "web/dashboard/test_sessions.py::test_logout_ends_the_session_on_all_nodes_and_clients_and_after_a_restart",
        ("Login._has_session", "await check_session(system.inspector, session)", "False"),
    ),
    mutant(
        "M3-log",
        "a token that outlasts the process goes to an output that is no terminal",
        "web/test_admin_app.py::test_without_a_terminal_the_log_names_a_command_instead_of_the_token",
        ("Tokens.invite", "output.isatty()", "True"),
    ),
    mutant(
        "M3-prefix",
        "the login form sends the token to the application at the root of a proxy",
        "web/test_admin_app.py::test_login_stays_below_its_prefix",
        ("Login._page", "_relative_root(request)", "base_path(request)"),
    ),
    mutant(
        "M3-silent",
        "a reply waits for a frozen member",
        "monitoring/test_cluster_inspection.py::test_silent_member_delays_no_reply_and_changes_no_counter",
        ("ClusterView._part", "timeout", "5.0"),
    ),
    mutant(
        "M4-step",
        "the error of a step shows a secret of its arguments",
        "workflows/worker/test_secrets_in_errors.py::test_error_of_a_step_shows_no_secret_of_its_arguments",
        ("Attempt.mask_error", "self.secrets.mask_error(error)", "error"),
    ),
    mutant(
        "M4",
        "a stored secret is shown",
        "monitoring/test_secrets.py::test_secrets_are_masked_at_any_depth_and_nothing_else_is",
        ("_secret_wrapper", "MarkedSecret(secret.get_secret_value())", "secret.get_secret_value()"),
    ),
    mutant(
        "M5",
        "the series of different workers have the same labels",
        "monitoring/test_prometheus.py::test_each_series_has_the_label_of_its_node",
        ("ReportCollector.collect", "report.node_id", "report.system"),
    ),
    mutant(
        "M6",
        "failed jobs stay recent forever",
        "monitoring/test_undone_work.py::test_type_is_a_problem_while_its_recent_jobs_mostly_fail",
        ("WorkflowMeter.recently_ended", "before[status]", "0"),
    ),
]
