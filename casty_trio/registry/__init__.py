"""Actors that programs find by a service or a topic, and actors that run on every node.

| To learn | read |
| --- | --- |
| how all nodes learn who is registered | `registry`, then `RegistryService` in `receptionist` |
| how services reach other nodes and clients | `receptionist` |
| who gets a published message | `topics` |
| how it reaches the clients that follow its topic | `follow_service`, then `followers` and `feeds` |
| what a broadcasted actor is | `broadcast` |
"""
