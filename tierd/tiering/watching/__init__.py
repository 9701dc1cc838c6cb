"""Watch mode: pins the closed segments of a Kafka broker and uploads those of the partitions that it leads.

Start with `pipeline`. Terms:

- pin: a hard link to a closed Kafka segment, kept until the bucket has its offsets.
- stable pin: one that was seen below the last stable offset on an in-sync replica. Other pins are unconfirmed and are
  not uploaded.
- durable offsets: those that a head lists, or that remote retention has released.
- takeover: a new leader's tierd reads the head, lists the partition and rewrites the head with its leader epoch.
- gap: offsets below the remote end offset that the bucket lacks. Any tierd with stable pins of them may fill it.
  Readers skip a gap once it is recorded as lost.
"""
