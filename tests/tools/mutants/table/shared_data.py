"""Mutants for shared data: docs/reference/semantics/shared-data.md."""

from tests.tools.mutants.mutant import mutant

MUTANTS = [
    mutant(
        "V1",
        "a node that receives a whole copy keeps the entries that were removed there",
        "durable/shared_data/test_replica.py::test_replicas_converge",
        ("Replica.merge", "(*removed_there, *removed)", "removed"),
    ),
    mutant(
        "V2-flag",
        "a flag that is switched on and off at the same time is off",
        "durable/shared_data/test_replica.py::test_concurrent_changes_are_merged_by_the_rules_of_each_type",
        ("_FlagView.value", "bool(self.entries)", "len(self.entries) > 1"),
    ),
    mutant(
        "V2-counter",
        "a change of a counter replaces those of other nodes",
        "durable/shared_data/test_replica.py::test_counter_is_the_sum_of_all_changes",
        ("Replica._plan", "author == self.author", "True"),
    ),
    mutant(
        "V2-register",
        "of two concurrent values, the one of a certain node is kept instead of the latest one",
        "durable/shared_data/test_replica.py::test_concurrent_changes_are_merged_by_the_rules_of_each_type",
        ("_latest_content", "(item[1].time, item[0])", "(-item[0][0], item[1].time)"),
    ),
    mutant(
        "V2-set",
        "an item returns if its removal arrives before it",
        "durable/shared_data/test_replica.py::test_replicas_converge",
        ("Replica._apply", "not _covers(...)", "False"),
    ),
    mutant(
        "V2-map",
        "removing a name from a map removes others, too",
        "durable/shared_data/test_replica.py::test_concurrent_changes_are_merged_by_the_rules_of_each_type",
        ("Replica._plan", "dict(self.entries(key, field))", "dict(self.entries(key))"),
    ),
    mutant(
        "V3-store",
        "a majority of the members is enough, although the store may let the others continue",
        "sim/test_store_splits.py::test_majority_reads_see_all_writes_whichever_side_keeps_the_store",
        ("Quorums._wait_stored", "storage is None", "True"),
    ),
    mutant(
        "V3",
        "a third of the nodes counts as a majority",
        "durable/shared_data/test_shared_data.py::test_majority_read_sees_majority_writes_during_a_partition",
        ("Quorums._needed", "members // 2 + 1", "members // 3 + 1"),
    ),
    mutant(
        "V3-clocks",
        "a write to a register does not get the earlier writes first",
        "durable/shared_data/test_shared_data.py::test_later_write_to_a_register_in_a_map_wins_although_its_clock_is_behind",
        ("ValueChange.replaces", "('register', 'counter')", "('counter',)"),
    ),
    mutant(
        "V3-removals",
        "a write is confirmed without the removals on which it depends",
        "durable/shared_data/test_shared_data.py::test_confirmed_write_includes_the_unconfirmed_deletion_that_it_has_seen",
        ("Quorums.wait_confirmed", "dict(self._replica.versions)", "dict([self.last_edit])"),
    ),
    mutant(
        "V4-failover",
        "the writer of shared values does not notice that the store has lost commits",
        "durable/shared_data/test_loading.py::test_next_change_restores_lost_commits",
        ("StoredRows.write", "row == ROWS", "False"),
    ),
    mutant(
        "V4-rejoin",
        "a node that has rejoined writes shared values without loading them",
        "durable/shared_data/test_loading.py::test_node_that_was_cut_off_for_days_loads_the_stored_values",
        ("DataStorage.load_again", "True", "False"),
    ),
    mutant(
        "V5",
        "the entries of a client decide about the kind of a name",
        "durable/shared_data/test_kinds.py::test_client_cannot_take_a_name_from_the_nodes",
        ("KindChecker._check", "not shape.by_client", "True"),
    ),
    mutant(
        "V6",
        "a follower gets the whole value after each change",
        "durable/shared_data/test_following.py::test_slow_client_gets_only_the_changes_also_from_its_next_contact",
        ("ValueJournal.changed_since", "before == digest", "False"),
    ),
]
