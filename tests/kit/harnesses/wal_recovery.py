"""A bucket with a write-ahead log, for the commands that read it."""

from pathlib import Path
from tempfile import TemporaryDirectory

from kit.builders.wal import WalBuilder
from tierd.reader.wal.conversion import convert_wal
from tierd.reader.wal.plan import plan_conversion
from tierd.remote.format.group_offsets import GroupOffset, GroupOffsets
from tierd.remote.format.wal.sections import GROUPS, encode_group_section
from tierd.storage.fs.posix_disk import PosixDisk


class WalArchive(WalBuilder):
    """Has the topic `t`, whose two partitions are `logs`."""

    def __init__(self, bucket):
        super().__init__(bucket)
        self.logs = self.create_topic("t", 2)

    def fill(self):
        """Log one record in each partition, and return the object's key."""
        for log in self.logs:
            log.append(b"v%d" % log.end)
        return self.write_object()

    def commit(self, offset, name="g"):
        """Log the offset of the only group, in the first partition."""
        part = self.logs[0].part
        group = GroupOffsets(name, (GroupOffset("t", part.topic_id, 0, offset, None, "", self.now_ms),))
        section = encode_group_section(self.now_ms, [group], {part: 0}, revision=self.now_ms, since=None)
        return self.write_object(**{GROUPS: section})

    def roll(self, *logs):
        """Upload what is logged of these partitions, or of all, as segments. Return their stems."""
        parts = {log.part for log in logs} or self.partitions
        with TemporaryDirectory() as directory:
            plan = plan_conversion(self.bucket, lambda _, part: part in parts)
            converted = convert_wal(self.bucket, plan, Path(directory), PosixDisk())
            return [self.upload(segment) for item in converted.partitions.values() for segment in item.segments]
