"""Durable actors: actors whose state, sends and replies are committed to a store together.

A call passes these modules in this order. ``docs/develop/design.md`` shows its way.

| Module | Job |
| --- | --- |
| `deduplicating_handler` | skips what was handled before, and calls the runner |
| `runner`, `behavior_runner` | run the code of the program; `method_runner` is the runner for methods |
| `transaction`, `state` | collect and encode what it changes, or roll that back |
| `outcome` | the result of one message |
| `durable_actor`, `pending_commits` | keep the outcomes until they are stored, and then send the replies |
| `committer`, `store_calls` | commit the changes of all actors of a system |

`service` starts the actors, and `recovery` loads their states. `actor_handle` is the way to the cell.
`message_and_outbox_delivery` and `inbox` deliver stored messages and timers. The other modules are about events, stored
replies, poison messages and the removal of old rows.
"""
