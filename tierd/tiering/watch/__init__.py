"""Watch mode: pins the closed segments of a Kafka broker and uploads those of the partitions that it leads.

Start with `pipeline`. A pin is a hard link to a closed segment. It is stable once it was seen below the last stable
offset on an in-sync replica; until then it is unconfirmed and is not uploaded. Offsets are durable when a head lists
them or remote retention has released them. A gap is a range below the remote end offset that the bucket lacks.
"""
