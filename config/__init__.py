"""Daemon and topic settings: their definitions, and loading them from tierd.toml and the command line."""
