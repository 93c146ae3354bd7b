"""Actors that programs find by a service or a topic, and actors that run on every node.

| To learn | read |
| --- | --- |
| how all nodes learn who is registered | `registry`, then `replication` |
| how services reach other nodes and clients | `receptionist` |
| who gets a published message | `topics`, then `topic_subscribers` and `topic_delivery` |
| how clients send to paths and topics | `client_receptionist` |
| how it reaches the clients that follow its topic | `followed_topics`, then `remote_followers` and `feeds` |
| what a broadcasted actor is | `broadcast` |
"""
