"""`make bench [SECTIONS=...]`: runs the benchmarks of each section of docs/reference/performance.md, in order."""

import shutil
import subprocess
import sys
import time
from collections.abc import Sequence

import click

from bench import servers
from kit.servers import minio

SECTIONS = {
    "mirror": ("Catching up", ["bench.mirror catch-up"]),
    "traffic": (
        "Small batches, distance and launch",
        ["bench.traffic small large follow", "bench.traffic distance --runs 1", "bench.traffic launch --runs 7"],
    ),
    "local": ("Produce and local fetch", ["bench produce-64k produce-1m fetch-1m fetch-8m --rounds 5"]),
    "connections": ("Small requests and many connections", ["bench crowd-produce crowd-fetch crowd-produce-tls"]),
    "startup": (
        "Startup, recovery and compaction",
        ["bench start --rounds 1", "bench recovery compaction-100 compaction-1k", "bench.restart"],
    ),
    "live": ("Live clients", ["bench.live transfers session", "bench.live saturated core --runs 1"]),
    "durable": ("Durable writes", ["bench.live durable slow-flush large wal", "bench.live busy --runs 1"]),
    "sizing": ("Sizing", ["bench.mirror idle", "bench.archive idle watch-idle"]),
    "aged": ("Aged archives", ["bench.aged"]),
    "transfers": (
        "Transfers at cloud latency",
        [
            "bench.archive copy replay verify restore --rounds 3",
            "bench.archive import watch",
            "bench.archive merge compact --rounds 3",
            "bench.archive quiet",
            "bench.archive restore --shape 48x16MiB --variant https --variant zstd-encrypted",
            "bench.archive busy",
        ],
    ),
    "slow": ("Remote reads at a low rate", ["bench.remote_reads"]),
    "wal": ("Write-ahead log", ["bench.wal"]),
    "timestamps": ("Timestamp scan", ["bench.timestamp_scan"]),
    "status": ("Status page", ["bench.status_page"]),
    "replay": ("Replay", ["bench.replay batches"]),
    "source": ("Comparing with the source", ["bench.mirror verify verify-deep"]),
    "reading": ("Reading without a broker", ["bench.reading select key cpu kcat", "bench.reading cpu --codec lz4"]),
    "search": ("Searching", ["bench.reading where latest", "bench.decoding"]),
    "versions": ("Reading old versions", ["bench.archive as-of"]),
}
"""Each section's heading, and its commands as arguments of `python -m`."""


@click.command(epilog=f"Sections: {', '.join(SECTIONS)}.")
@click.argument("names", metavar="[SECTION]...", nargs=-1, type=click.Choice(list(SECTIONS)))
def main(names: Sequence[str]) -> None:
    """Run the given sections, or all of them. Tables go to stdout, and progress to stderr.

    Exits with 1 if a benchmark failed. The others still run.
    """
    if missing := _list_missing_programs():
        raise click.ClickException(f"the benchmarks need {', '.join(missing)}; see bench/README.md")
    failed = []
    for name in names or SECTIONS:
        heading, commands = SECTIONS[name]
        click.echo(f"## {heading}\n")
        for command in commands:
            click.echo(f"$ python -m {command}")
            started_s = time.monotonic()
            code = subprocess.run([sys.executable, "-m", *command.split()], check=False).returncode
            click.echo(f"{'FAILED after' if code else 'Took'} {time.monotonic() - started_s:.0f} s.\n")
            if code:
                failed.append(f"python -m {command}")
    if failed:
        raise click.ClickException("these benchmarks failed:\n" + "\n".join(failed))


def _list_missing_programs() -> list[str]:
    """Without these, a benchmark would fail late or leave out a comparison."""
    found = {"MinIO": minio.command(), "Go": shutil.which("go"), "kcat": shutil.which("kcat")}
    found |= {"jq": shutil.which("jq"), "gcc": shutil.which("gcc")}
    return [name for name, is_found in {**found, "Java 25 and Maven": servers.has_kafka()}.items() if not is_found]


if __name__ == "__main__":
    main()
