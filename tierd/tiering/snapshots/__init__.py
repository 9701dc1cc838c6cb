"""Archives what is not a record: group offsets, topic settings, ACLs, the commit history and node reports."""
