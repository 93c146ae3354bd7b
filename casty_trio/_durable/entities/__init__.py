"""Entities with methods: a thin layer on sharding and durable actors.

| Module | Job |
| --- | --- |
| `entity` | the base class `Entity` |
| `options` | the keywords of a class |
| `entity_type` | reads the state class and the methods of a class, and encodes arguments and results |
| `messages` | the one message of all entities, and its replies |
| `application_errors` | encodes an `ApplicationError`, and creates it again for the caller |
| `gateway` | the parts of a node or client that proxies use |
| `proxy` | the side of the caller |
| `running_method` | one attempt of a method: its state, events and sends |
| `nested_calls` | its calls of other entities, and what a retry does with them |
| `context` | ``self.ctx`` |
| `entity_object` | creates a new object of the program's class for each call |
| `resources` | the ``async with`` blocks that stay open between calls |
| `method_runner` | runs a method, and returns its outcome to the durable actor |
| `state_reuse` | finds the methods after which the state need not be copied |
| `recurring_timers` | timers with `Cron` or `Every` |
| `django_connections` | replaces broken database connections of Django |
| `history` | reads and follows the events of an entity |
| `index` | the indexed fields of a class, and their values |
| `find` | reads the entities of a type page by page |
| `service` | the types that a node serves |
| `json_calls` | translates arguments and replies for the command ``call`` |
| `access` | the methods that nodes and clients share |
"""
