"""The formats of the objects in a bucket (LAYOUT.md), and the reads and writes of single objects."""
