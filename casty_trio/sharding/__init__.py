"""Sharded entities, daemons and singletons: which node runs them, and how messages reach them.

| To learn | read |
| --- | --- |
| what `spawn` creates on a node | `service`, then `region` |
| where a message for an entity goes | `region`, `routing` |
| how a shard moves to another node | `region_assignments`, then `region`, `entities` and `held_messages` |
| which node gets a shard, and when | `coordinator` |
| how entities start and stop | `entities` |
| how `send` waits for room in the mailbox of an entity | `send_windows`, `entity_mailbox` |
| how remembered entities and daemons start without a message | `remembered_entities` |
| which node runs a singleton | `singleton_placement`, then `singleton` |
"""
