"""Agents of libraries for language models."""
