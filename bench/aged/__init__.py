"""Measures how the cost of starts, requests, periodic jobs and commands grows with the age of an archive."""
