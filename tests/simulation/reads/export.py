"""`tierd export` to a directory, interrupted and resumed while the archive changes."""

import json
import shutil
from collections import defaultdict
from datetime import UTC, datetime
from functools import partial

from simulation.kernel import Violation, kernel
from simulation.reads.frozen_archive import EXIT_FAILED, Report, parse_document, parse_lines
from simulation.reads.omissions import Output
from simulation.reads.selection import Selection
from simulation.reads.state_output import StateOutput


def check_export(topic, rng, advance, selection=None):
    """*advance* returns the frozen archive for the next run."""
    if selection is None:
        selection = Selection.choose(rng, topic) if rng.random() < 0.4 else Selection()
    flags = [flag for flag in ("--by-date", "--skip-missing") if rng.random() < 0.4]
    directory = topic.archive.bucket.root / f"exported-{next(kernel.ids):08d}"
    options = [*selection.words, *flags, "--file-size", rng.choice([1, 1_000, 2**20, 2**20])]
    reader = " ".join(map(str, ["export", topic.name, *options]))
    output = Output(reader, selection)
    if selection.latest_per_key:
        output = StateOutput(reader, selection, flags, has_progress=(directory / ".tierd-export").exists)
    selection.count("export")
    for flag in flags:
        kernel.count(f"export {flag}")
    stops_at_missing = "--skip-missing" not in flags and not selection.latest_per_key

    for is_interrupted in [*rng.choices([True, True, False], k=rng.randint(1, 3)), False]:
        output.add_run(topic)
        run = partial(topic.archive.run_interrupted, max_steps=15) if is_interrupted else topic.archive.run
        process = run("export", topic.name, "--format", "jsonl", "--to", directory, *options)
        written = _read_files(directory)
        output.check_written(written)
        document = parse_document(process)
        if "complete" in document:
            report = Report.from_document(document, stops_at_missing=stops_at_missing)
            expected = EXIT_FAILED if document["total"]["unevaluated"] else report.choose_exit_code(selection)
            if process.exit_code != expected:
                raise Violation(f"8: {reader} exited with {process.exit_code}, and reports {report}")
            output.check_complete(written, report)
            kernel.count("export: resumed" if document["resumed"] else "export: complete in one run")
        elif not is_interrupted:
            raise Violation(f"3: {reader} exited with {process.exit_code}: {process.err}")
        topic = advance().find(topic.id) or topic
    shutil.rmtree(directory, ignore_errors=True)


def _find_unrenamed(directory):
    """Return the temporary files that a killed run has committed, by their final path. The next run renames them."""
    progress = directory / ".tierd-export"
    lines = progress.read_text().splitlines(keepends=True) if progress.exists() else []
    commits = (json.loads(line) for line in lines[1:] if line.endswith("\n"))
    final_paths = (directory / file["name"] for commit in commits for file in commit["files"])
    temporary = {path: directory / f".{path.stem}.tmp" for path in final_paths}
    return {path: source for path, source in temporary.items() if source.exists()}


def _read_files(directory):
    """Return the records of all committed files, by partition and in the order of the file names."""
    written = defaultdict(list)
    files = {**_find_unrenamed(directory), **{path: path for path in directory.rglob("part-*.jsonl")}}
    for path in sorted(files, key=lambda path: path.name):
        for partition, record in parse_lines(files[path].read_text()):
            date = datetime.fromtimestamp(record.timestamp_ms / 1000, UTC).strftime("date=%Y-%m-%d")
            if path.parent not in (directory, directory / date):
                raise Violation(f"8: {path} has {record}")
            written[partition].append(record)
    if any(directory.glob("date=*")):  # the offsets of different dates interleave
        return {partition: sorted(records, key=lambda record: record.offset) for partition, records in written.items()}
    return written
