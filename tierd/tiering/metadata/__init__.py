"""Writes the bucket's metadata objects: partition heads, topic files, and backups of group offsets and ACLs."""
