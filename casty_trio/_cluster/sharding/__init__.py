"""Sharded entities, daemons and singletons: which node runs them, and how messages reach them.

| To learn | read |
| --- | --- |
| what `spawn` creates on a node | `service`, then `region` |
| where a message for an entity goes | `entity_refs` or `entity_frames`, then `delivery` and `routing` |
| how a shard moves to another node | `region_assignments`, then `region`, `local_shards` and `held_messages` |
| which node gets a shard, and when | `coordinator`, then `coordinator_service` |
| what happens to the shards of a node that leaves | `leaving` |
| how entities start and stop | `entities`, `passivation` |
| how `send` waits for room in the mailbox of an entity | `send_windows`, `entity_mailbox` |
| how remembered entities and daemons start without a message | `remembered_entities` |
| which node runs a singleton | `singleton_placement`, then `singleton` and `singleton_lease` |
| where a message for a singleton goes | `singleton_routing` |
"""
