"""The guarantees of the write-ahead log (WAL). What must be recovered follows from the clients' responses alone.

19. A recovery has every record that was acknowledged or consumed with `tierd.acks.durability=bucket`, and all others
    that a healthy host has had for the interval plus 5 s. Only damage to the bucket excuses a loss, if it is reported.
20. A recovery has all records and the group offset of a transaction, or none, unless it reports the missing offsets.
21. An offset never has other records in the WAL than on its owner's disk, also after a power failure. No
    segment is uploaded while a power failure could still take one of its records.
22. The WAL has no erased record, and none of a topic that is not archived. Deleted records do not return.
23. An idle daemon ends with no WAL objects.
"""
