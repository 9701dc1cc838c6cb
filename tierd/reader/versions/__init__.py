"""Tells the changes of other clients from those of tierd, by the old versions in a versioned bucket.

Code that deletes or rewrites objects for a new reason needs a rule in `damage_search.py`, or its changes count as
damage.
"""
