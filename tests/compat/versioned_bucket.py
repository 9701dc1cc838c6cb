"""An installation whose archive is in a versioned S3 bucket. Its fixture has all versions in `versions.json`.

That file is independent of any server's disk format. MinIO lets a client set the time of a version, as its own
replication does, so the history can be loaded with the times that `--as-of` and the purge record refer to.
"""

import json
import os
from base64 import b64decode, b64encode
from contextlib import closing, contextmanager
from datetime import datetime, timedelta
from unittest import mock

from compat.installation import Installation
from kit.servers.minio import make_client, options

_BUCKET = "versioned"

EXPORT = "export plain --format jsonl --to ROOT/progress/jsonl REMOTE"
REPLAY = "replay plain BOOTSTRAP REMOTE"
RESTORE = "restore --topic plain --to ROOT/progress/restored REMOTE"
"""The commands that a release begins with --as-of."""


class VersionedInstallation(Installation):
    url = f"s3://{_BUCKET}/tier/"

    @contextmanager
    def connect(self, server):
        """Create the bucket, and point this process and its children at *server*. Yield a `VersionedBucket`."""
        env = server.env | {"AWS_ENDPOINT_URL": server.endpoint, "AWS_DEFAULT_REGION": "us-east-1"}
        with mock.patch.dict(os.environ, env), closing(make_client(options(server.endpoint))) as client:
            client.create_bucket(Bucket=_BUCKET)
            client.put_bucket_versioning(Bucket=_BUCKET, VersioningConfiguration={"Status": "Enabled"})
            bucket = VersionedBucket(client, self.root / "versions.json")
            try:
                yield bucket
            finally:  # the name is part of the stored data, so the next test needs it again
                for version in bucket.list_versions():
                    client.delete_object(Bucket=_BUCKET, Key=version["Key"], VersionId=version["VersionId"])
                client.delete_bucket(Bucket=_BUCKET)


class VersionedBucket:
    def __init__(self, client, file):
        self._client, self._file = client, file

    def list_versions(self):
        """Return all versions and delete markers, oldest first."""
        pages = self._client.get_paginator("list_object_versions").paginate(Bucket=_BUCKET)
        listed = [item for page in pages for kind in ("DeleteMarkers", "Versions") for item in page.get(kind, ())]
        return sorted(reversed(listed), key=lambda item: item["LastModified"])

    def delete(self, key):
        self._client.delete_object(Bucket=_BUCKET, Key=key)

    def save(self):
        """Write the file. A version without `content` is a delete marker."""
        rows = []
        for version in self.list_versions():
            row = {"key": version["Key"], "time": version["LastModified"].isoformat()}
            if "ETag" in version:
                stored = self._client.get_object(Bucket=_BUCKET, Key=version["Key"], VersionId=version["VersionId"])
                row |= {"content": b64encode(stored["Body"].read()).decode(), "metadata": stored["Metadata"]}
            rows.append(row)
        self._file.write_text(json.dumps(rows))

    def load(self, backdate_ms=0):
        """Fill the empty bucket from the file."""
        times = []

        def set_time(request, **_):
            request.headers["x-minio-source-mtime"] = times[-1].isoformat()

        self._client.meta.events.register("before-sign.s3", set_time)
        for row in json.loads(self._file.read_text()):
            times.append(datetime.fromisoformat(row["time"]) - timedelta(milliseconds=backdate_ms))
            if "content" in row:
                content = b64decode(row["content"])
                self._client.put_object(Bucket=_BUCKET, Key=row["key"], Body=content, Metadata=row["metadata"])
            else:
                self.delete(row["key"])
        self._client.meta.events.unregister("before-sign.s3", set_time)
        assert [version["LastModified"] for version in self.list_versions()] == times, "the server has set other times"
