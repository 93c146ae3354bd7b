"""Django signals ``post_migrate`` only for apps with this module."""
