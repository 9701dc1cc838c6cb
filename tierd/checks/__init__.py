"""Checks that an operator runs: of the installation (`doctor`), and of the archive against its source."""
