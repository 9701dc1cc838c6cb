"""Answers to commands while no daemon runs, read from the registry, the catalog and the data directories."""
