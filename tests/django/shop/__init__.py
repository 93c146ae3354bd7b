"""An app that the tests install in a fresh project."""
