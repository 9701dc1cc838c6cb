"""The tierer beside a Kafka broker (mode watch). Begin with `following`; ARCHITECTURE.md has the map.

pin       a hard link to a closed segment of Kafka's, kept until the bucket has its offsets
stable    a pin that was seen below the last stable offset of an in-sync replica; any other is *unsure*, and not copied
stock     the pins of one partition
settled   offsets that a head names, or that the archive's retention has let go
take      what a new leader's tierd does first: read the head, list the folder, write the head under its own epoch
hole      offsets below the copied end that the bucket lacks; any tierd with stable pins of them may *fill* it
gap       a hole that is on record as lost: readers go on behind it
"""
