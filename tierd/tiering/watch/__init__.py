"""Watch mode: pins the segments of a Kafka broker and uploads those of the partitions that it leads.

Start with `pipeline`. A pin is a hard link to a segment. Its records are confirmed once they were seen below the last
stable offset on an in-sync replica, and only then uploaded. A closed pin whose records are all confirmed is stable.
Offsets are durable when a head lists them or remote retention has released them. A gap is a range below the remote end
offset that the bucket lacks.
"""
