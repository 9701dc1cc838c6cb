"""Builds and controls the S3 server in `bucket.go`."""

import subprocess
from pathlib import Path

from bench.archive.baseline import BucketAddress
from bench.archive.proxy import LatencyProxy, build_go_program
from bench.archive.stores import BUCKET, S3Store

SOURCES = sorted(Path(__file__).parent.glob("*.go"))


class BucketServer:
    """Serves the pack files in *packs* behind the latency proxy.

    With *partitions*, each of them also has the segments in `PACKS/template`.
    """

    def __init__(self, packs: Path, partitions: int | None = None) -> None:
        self.packs = packs
        command = [build_go_program(*SOURCES), packs, *([str(partitions)] if partitions else ())]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0
        )
        address = f"127.0.0.1:{int(self._read_line())}"
        proxy = LatencyProxy(address)
        self.store = S3Store(proxy, BucketAddress(proxy.endpoint, BUCKET), BucketAddress(f"http://{address}", BUCKET))

    def undo_writes(self) -> None:
        print(file=self._process.stdin, flush=True)
        self._read_line()

    def close(self) -> None:
        self.store.proxy.close()
        self._process.communicate()

    def _read_line(self) -> str:
        assert self._process.stdout is not None
        line: str = self._process.stdout.readline()
        if not line:
            raise RuntimeError("the bucket server exited")
        return line
