"""Tests that need Python for Windows. `nox -s wine` runs them on Linux."""
