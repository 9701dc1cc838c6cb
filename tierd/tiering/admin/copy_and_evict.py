"""The entry points of `tierd copy` and `tierd evict`. Event loop thread only."""

from tierd.tiering.admin.copy_command import CopyCommand
from tierd.tiering.admin.evict_command import EvictCommand
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.upload.scheduler import UploadScheduler


class CopyAndEvictCommands:
    def __init__(
        self,
        context: TiererContext,
        scheduler: UploadScheduler,
        retention: RetentionManager,
        publisher: MetadataPublisher,
    ) -> None:
        copy, evict = CopyCommand(context, scheduler, publisher), EvictCommand(context, scheduler, retention)
        self.copy, self.plan_copy, self.publish = copy.copy, copy.plan_copy, copy.publish
        self.evict, self.plan_evict = evict.evict, evict.plan_evict
