"""A data migration."""
