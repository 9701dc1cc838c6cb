"""A scan does work only for the partitions that have changed."""

from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from kit.builders.aiven_buckets import KEYS
from kit.builders.small_partitions import RequestLog, small_partitions
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.partition_scanner import PartitionScanner
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket


def test_rescan_parses_one_key_per_partition_and_scans_only_changed_partitions(tmp_path: Path) -> None:
    store = small_partitions(6, segments=3)
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        inventory = BucketInventory(Bucket(store, KEYS, "memory:"), catalog)
        topics = inventory.scan()
        requests = RequestLog(store)
        with (
            patch.object(Keys, "parse", autospec=True, side_effect=Keys.parse) as parse,
            patch.object(PartitionScanner, "scan", autospec=True, side_effect=PartitionScanner.scan) as scan,
        ):
            assert inventory.scan() == topics
            assert (parse.call_count, scan.call_count, list(requests.gets)) == (6, 0, [KEYS.archive])
            store.delete([next(info.key for info in store.list("") if "/4/" in info.key)])
            assert inventory.scan() != topics
            assert [call.args[1].partition for call in scan.call_args_list] == [4]
