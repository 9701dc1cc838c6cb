"""`python -m bench.aged.serve`: serves an aged archive until it is interrupted, for example to profile tierd."""

import signal
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import click

from bench import servers
from bench.aged.archive import KEYS, WRITERS
from bench.aged.generate import find_or_generate
from bench.aged.options import archive_options
from bench.aged.source import start_source
from bench.archive.proxy import Network
from bench.archive.results import format_requests
from bench.archive.workload import TOPIC
from bench.reading.bucket_server import BucketServer


@click.command(context_settings={"show_default": True})
@click.option("--mode", default="own", type=click.Choice(WRITERS), help="The mode that wrote the archive.")
@click.option("--kafka", "with_kafka", is_flag=True, help="Also run the Kafka whose log continues the archive.")
@archive_options
def main(
    mode: str, with_kafka: bool, partitions: int, segments: int, totals: bool, latency_ms: float, archives: Path
) -> None:
    """Serve an aged archive on loopback, and print its location as shell commands.

    SIGUSR1 prints the requests since the last signal. SIGHUP also undoes all writes.
    """
    archive, packs = find_or_generate(archives, mode, partitions, segments, has_totals=totals)
    network = Network(latency_ms=latency_ms)
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGUSR1, signal.SIGHUP))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        server = stack.enter_context(closing(BucketServer(packs, partitions)))
        server.store.reset(network)
        variables = {
            "AWS_ENDPOINT_URL": server.store.bucket.endpoint,
            "AWS_ACCESS_KEY_ID": "bench",
            "AWS_SECRET_ACCESS_KEY": "bench",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "NO_PROXY": "127.0.0.1",
            "REMOTE": server.store.url(KEYS.prefix.rstrip("/")),
        }
        if with_kafka:
            kafka = start_source(servers.prepare_kafka(stack, {}), archive)
            variables |= {"BOOTSTRAP": kafka.address, "KAFKA_CONFIG": str(kafka.configuration)}
        click.echo("".join(f"export {name}={value}\n" for name, value in variables.items()), nl=False)
        click.echo(f"# Topic {TOPIC}: offsets to {archive.end_offset}, times {archive.time_at(0)} to {archive.end_ms}")
        while True:
            if signal.sigwaitinfo((signal.SIGUSR1, signal.SIGHUP)).si_signo == signal.SIGHUP:
                server.undo_writes()
            click.echo(f"# {format_requests(server.store.reset(network)) or 'No requests'}")


if __name__ == "__main__":
    main()
