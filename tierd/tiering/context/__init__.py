"""The state that the tierer's jobs share: the partitions, their policies, and the usage of the bucket."""
