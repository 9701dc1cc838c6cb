"""In-process stand-ins for clocks, disks, the broker and cloud services."""
