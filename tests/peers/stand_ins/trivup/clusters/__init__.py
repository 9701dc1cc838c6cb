"""Replaces `trivup.clusters`."""
