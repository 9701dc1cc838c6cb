"""Longer scenarios that drive clients and faults against a running system."""
