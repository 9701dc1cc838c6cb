"""Brings data back from a bucket, or into one: restore, replay, promotion, import and handover."""
