"""Everything that accesses the bucket: the tierer process, and the verify, restore and import commands."""
