"""Interfaces and small utilities shared by all broker packages."""
