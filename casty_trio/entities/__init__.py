"""Entities with methods: a thin layer on sharding and durable actors.

| Module | Job |
| --- | --- |
| `entity` | the base class `Entity`, and the options of a type |
| `entity_type` | reads the state class and the methods of a class, and encodes arguments and results |
| `messages` | the one message of all entities, and its replies |
| `application_errors` | encodes an `ApplicationError`, and creates it again for the caller |
| `gateway` | the parts of a node or client that proxies use |
| `proxy` | the side of the caller |
| `transaction` | one run of a method: its state, events and sends |
| `context` | ``self.ctx`` |
| `host` | the durable behaviour that runs the methods |
| `index` | the indexed fields of a class, and their values |
| `find` | reads the entities of a type page by page |
| `service` | the types that a node serves |
| `json_calls` | translates arguments and replies for the command ``call`` |
| `access` | the methods that nodes and clients share |
"""
