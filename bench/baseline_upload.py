"""Upload baseline: boto3 uploads files in parts of 16 MiB, two at a time, without any checks.

`python -m bench.baseline_upload ENDPOINT FILE...` prints "ready". For each bucket name on stdin, it uploads all files
and prints "done". With `--checked`, it also does the work that the bucket format requires: two CRC-32C passes (batches
and object), and two more small objects per file.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from crc32c import crc32c

from bench.measure import MIB
from kit.servers import seaweedfs
from tierd.remote.s3.client import S3Options, make_client

PART_BYTES = 16 * MIB
IN_FLIGHT = 2
CHECKED = "--checked"


class _Uploader:
    """Uploads the parts of all files through one thread pool, without pausing between files."""

    def __init__(self, endpoint: str, *, checked: bool) -> None:
        self._checked = checked
        self.client = make_client(baseline_s3_options(endpoint))
        self._threads = ThreadPoolExecutor(IN_FLIGHT)

    def run(self, bucket: str, files: Sequence[str]) -> None:
        parts = [part for file in files for part in self._begin(bucket, file)]
        done = list(self._threads.map(lambda part: self._send(*part), parts))
        for key, upload_id in dict.fromkeys((key["Key"], key["UploadId"]) for key, _, _ in parts):
            file_parts = [
                part_result
                for (key, _, _), part_result in zip(parts, done, strict=True)
                if key["UploadId"] == upload_id
            ]
            self.client.complete_multipart_upload(
                Bucket=bucket, Key=key, UploadId=upload_id, MultipartUpload={"Parts": file_parts}
            )
            for suffix in (".indexes", ".rsm-manifest") if self._checked else ():
                self.client.put_object(Bucket=bucket, Key=key + suffix, Body=bytes(1000))

    def _begin(self, bucket: str, file: str) -> list[tuple[dict[str, Any], str, int]]:
        key = Path(file).name
        upload_id = self.client.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]
        upload = {"Bucket": bucket, "Key": key, "UploadId": upload_id}
        return [(upload, file, position) for position in range(0, os.path.getsize(file), PART_BYTES)]

    def _send(self, upload: dict[str, Any], file: str, position: int) -> Any:
        fd = os.open(file, os.O_RDONLY)
        body = os.pread(fd, PART_BYTES, position)
        os.close(fd)
        for at in range(0, len(body), MIB) if self._checked else ():
            step = memoryview(body)[at : at + MIB]
            crc32c(step, crc32c(step))
        number = position // PART_BYTES + 1
        return {"PartNumber": number, "ETag": self.client.upload_part(**upload, PartNumber=number, Body=body)["ETag"]}


def baseline_s3_options(endpoint: str) -> S3Options:
    return S3Options(
        endpoint=endpoint, path_style=True, access_key_id=seaweedfs.ACCESS_KEY, secret_access_key=seaweedfs.SECRET_KEY
    )


class BaselineUploader:
    """Runs the upload baseline in a child process."""

    def __init__(self, endpoint: str, files: Sequence[Path], *options: str) -> None:
        command = [sys.executable, "-m", "bench.baseline_upload", endpoint, *options, *map(str, files)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.pid = self._process.pid
        self.moved_bytes = sum(file.stat().st_size for file in files)
        self._expect("ready")

    def _expect(self, word: str) -> None:
        assert self._process.stdout is not None
        if (line := self._process.stdout.readline().strip()) != word:
            raise RuntimeError(f"the upload baseline printed {line!r} instead of {word!r}")

    def run(self, bucket: str) -> int:
        assert self._process.stdin is not None
        print(bucket, file=self._process.stdin, flush=True)
        self._expect("done")
        return self.moved_bytes

    def close(self) -> None:
        self._process.communicate()


def main() -> None:
    endpoint, *files = (word for word in sys.argv[1:] if word != CHECKED)
    uploads = _Uploader(endpoint, checked=CHECKED in sys.argv)
    print("ready", flush=True)
    for line in sys.stdin:
        uploads.run(line.strip(), files)
        print("done", flush=True)


if __name__ == "__main__":
    main()
