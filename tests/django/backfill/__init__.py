"""An app that enqueues tasks while its database is migrated."""
