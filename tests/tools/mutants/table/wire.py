"""Mutants for the wire: docs/reference/semantics/wire.md."""

from tests.tools.mutants.mutant import mutant

MUTANTS = [
    mutant(
        "W1",
        "a peer can make a process import a module",
        "wire/serialization/test_pydantic.py::test_peer_cannot_import_a_module_through_a_field",
        ("_pydantic_wrapper", "pydantic.ImportString in cls.__mro__", "False"),
    ),
    mutant(
        "W2",
        "the start of a frame is lost if its rest comes in a later packet",
        "wire/transport/test_frames.py::test_split_bytes_give_the_same_messages_and_control_frames",
        ("FrameReader.feed", "self.rest += view[offset:]", "self.rest.clear()"),
    ),
    mutant(
        "W3-secret",
        "any proof of the shared secret is accepted",
        "wire/transport/test_secret.py::test_wrong_or_missing_secret_is_refused_on_both_sides",
        ("SharedSecret.verify", "hmac.compare_digest(...)", "len(ours) == len(theirs)"),
    ),
    mutant(
        "W3-stored",
        "a node with a store accepts peers without the stored secret",
        "durable/engine/test_stored_secret.py::test_node_requires_the_stored_secret_unless_its_program_opens_it",
        ("StoredSecret.verify", "not self.is_required", "not proof"),
    ),
    mutant(
        "W3-sidecar",
        "a node without credentials announces a public address",
        "cluster/remote/test_listener.py::test_node_behind_a_sidecar_requires_insecure_or_a_secret",
        ("check_open_node", "not is_loopback(host)", "False"),
    ),
    mutant(
        "W3-side",
        "a peer can send back the proof that it has received",
        "wire/transport/test_secret.py::test_acceptor_refuses_its_own_proof",
        ("SharedSecret.prove", "side.encode()", 'b""'),
    ),
    mutant(
        "W3-certificate",
        "a certificate is valid for any node",
        "wire/transport/test_tls_admission.py::test_credentials_decide_who_can_connect",
        ("Session._checked", "is_valid_for_peer(...)", "True"),
    ),
    mutant(
        "W3-tls",
        "a peer need not have a certificate",
        "wire/transport/test_tls_admission.py::test_credentials_decide_who_can_connect",
        ("_context", "ssl.CERT_REQUIRED", "ssl.CERT_OPTIONAL"),
    ),
    mutant(
        "W4",
        "a message that is too large is sent, instead of raising at its sender",
        "wire/transport/test_link.py::test_invalid_message_raises_at_its_sender",
        ("Session.frame", "len(body) > limit", "False"),
    ),
    mutant(
        "W5",
        "messages of a broken connection are sent after newer ones",
        "cluster/remote/test_message_order.py::test_queued_messages_precede_those_sent_after_the_connection_broke",
        ("Peer.detach", "....put_first(...)", "None"),
    ),
    mutant(
        "W5-leftovers",
        "messages of a replaced connection are still handled",
        "cluster/remote/test_message_order.py::test_frames_of_a_replaced_connection_are_ignored",
        ("PeerConnection.abandon", "IGNORED_FRAMES", "self._handlers"),
    ),
    mutant(
        "W6",
        "any number of messages can wait for a connection",
        "cluster/remote/test_connections.py::test_queue_to_another_node_is_bounded",
        ("Peer._hold", "not ....fits(...)", "False"),
    ),
    mutant(
        "W7",
        "two nodes that dial each other concurrently keep both connections",
        "cluster/remote/test_message_order.py::test_two_nodes_that_dial_each_other_keep_one_connection",
        ("CrossingDials.accept", "own_uid < ....uid", "False"),
    ),
    mutant(
        "W8",
        "a message for a stopped actor reaches the next actor with the same name",
        "cluster/remote/test_remote_actors.py::test_ref_to_a_stopped_actor_does_not_reach_its_successor",
        ("Peers.find_actor", "incarnation in ...", "True"),
    ),
    mutant(
        "W9",
        "a sender encodes values of any depth",
        "wire/serialization/test_depth.py::test_deeper_value_is_refused_at_the_sender",
        ("Codec.encode", "not entry.is_bounded", "False"),
    ),
    mutant(
        "W10",
        "a state is stored although a hook loses data that its class does not compare",
        "wire/serialization/test_exact_copies.py::test_hook_that_loses_data_leads_to_a_refusal",
        ("Codec.check_copy", "not entry.may_use_hooks", "True"),
    ),
    mutant(
        "W10-argument",
        "the argument of an awaited call arrives changed",
        "durable/entities/test_exact_values.py::test_value_that_would_change_is_refused",
        ("AnnotationCodec.encode_unchanged", "self._may_change", "False"),
    ),
    mutant(
        "W10-zone",
        "a stored time comes back in UTC",
        "wire/serialization/test_zoned_times.py::test_time_keeps_its_zone_at_any_place",
        ("_has_zoned_time", "value.tzinfo is not UTC", "False"),
    ),
    mutant(
        "W11",
        "a message with too many containers is decoded",
        "wire/serialization/test_memory_limit.py::test_message_with_too_many_containers_is_refused_before_it_is_decoded",
        ("MemoryLimit.check_body", "containers > allowed", "False"),
    ),
    mutant(
        "W11-measured",
        "a decoded message is not measured",
        "wire/serialization/test_memory_limit.py::test_message_whose_arrays_become_sets_is_refused",
        ("MemoryLimit.check_value", "estimate_size(...) > self.max_bytes", "False"),
    ),
    mutant(
        "W11-mailbox",
        "one message may exceed the limit of its mailbox",
        "wire/serialization/test_memory_limit.py::test_ask_that_exceeds_the_mailbox_alone_is_refused",
        ("MemoryLimit.for_mailbox", "max_bytes >= self.max_bytes", "True"),
    ),
    mutant(
        "W12",
        "an old release drops the fields of a new one",
        "durable/entities/test_unknown_fields.py::test_old_release_keeps_new_fields_through_several_changes",
        ("DurableState.with_unknown_fields", "self._unknown is None", "True"),
    ),
    mutant(
        "W12-refusal",
        "a changed item of a list loses its unknown field",
        "durable/entities/test_unknown_fields.py::test_change_that_could_lose_a_field_fails_and_is_rolled_back",
        ("_match_moved", "old.cls in new_classes", "False"),
    ),
    mutant(
        "W13",
        "the argument of a waiting job is not upcast",
        "workflows/releases/test_stored_values.py::test_waiting_argument_is_upcast_once_in_any_container",
        ("NotesCodec._may_have_upcasters", "self._has_upcasters", "False"),
    ),
    mutant(
        "W13-fields",
        "an old node runs a job without its new field",
        "workflows/releases/test_stored_values.py::test_job_of_another_release_runs_only_if_its_argument_is_understood",
        ("AnnotationCodec.check_fields", "self._notes.has_fields", "False"),
    ),
    mutant(
        "W14",
        "a stored value has a class that a restarted program does not know",
        "durable/entities/test_exact_values.py::test_any_does_not_admit_a_class_that_was_only_emitted",
        ("StateCodec.register_for_readers", "False", "True"),
    ),
    mutant(
        "W15",
        "an upcaster pauses a workflow that has started another",
        "workflows/releases/test_replays.py::test_workflow_continues_after_a_safe_change[sqlite-renamed-1]",
        ("RunHandle._replay_arguments", "command.action == 'start'", "False"),
    ),
    mutant(
        "W15-default",
        "a changed default pauses a workflow that has started another",
        "workflows/releases/test_replays.py::test_changed_default_of_an_object_that_run_builds_does_not_pause_it",
        ("WorkflowCalls.command", "fingerprint(values)", "b''"),
    ),
    mutant(
        "W3-gone",
        "a stranger can tell a node that it was removed",
        "cluster/membership/test_unproved_peers.py::test_refusal_without_a_proof_ends_neither_a_node_nor_a_running_client[gone]",
        ("Session._on_handshake_frame", "self.state is SessionState.AWAIT_WELCOME", "False"),
    ),
    mutant(
        "W3-views",
        "a node gives a stranger its proof for an exchange of views",
        "cluster/membership/test_unproved_peers.py::test_node_sends_no_proof_for_an_exchange_of_views_to_another_node",
        ("Dialer._exchange_views", "peer.refuse_other_node", "None"),
    ),
    mutant(
        "W3-client",
        "a client gives its proof to a stranger at the address of a member",
        "cluster/membership/test_unproved_peers.py::test_client_sends_no_proof_to_another_node_than_the_dialled_member[False]",
        ("ContactFinder._dial", "is_seed and not self._finds_members", "True"),
    ),
    mutant(
        "W3-restart",
        "a stranger passes a held dial on to the restarted node",
        "cluster/membership/test_unproved_peers.py::"
        "test_no_proof_is_sent_on_a_connection_that_a_stranger_has_held_until_the_restart",
        ("Connector.dial_member", "offer.uid in known", "True"),
    ),
    mutant(
        "W3-stopping",
        "a node gives its proof on earlier connections after it has freed its port",
        "cluster/membership/test_unproved_peers.py::"
        "test_node_gives_no_proof_on_earlier_connections_after_it_has_freed_its_port",
        ("Node._close_connections", "self.admission.cancel_handshakes()", "None"),
    ),
    mutant(
        "W3-balancer",
        "the second dial hides the advice for a seed that is a load balancer",
        "cluster/membership/test_unproved_peers.py::test_seed_that_leads_to_several_nodes_is_refused_with_advice",
        ("Connector.dial_member", "check_address(offer)", "None"),
    ),
    mutant(
        "W3-log",
        "failed handshakes hide the other warnings of a node",
        "cluster/remote/test_admission.py::test_failed_handshakes_do_not_use_up_the_limit_of_other_warnings",
        ("AdmissionControl.__init__", "self._refusal_log = refusal_log", "self._refusal_log = throttled_log"),
    ),
    mutant(
        "W10-same-bytes",
        "a change that leaves the same bytes is dropped in silence",
        "durable/entities/test_kept_states.py::test_change_that_leaves_the_same_bytes_is_refused_and_not_dropped",
        ("StateCodec.encode_with_copy", "is_equal(value, copy)", "True"),
    ),
]
