"""Checkpoints, and the decision whether a run continues an earlier one."""

import shlex
from collections import Counter
from dataclasses import replace

import click
import pytest

from tierd.base.errors import StartRefused
from tierd.cli.common.record_options import selection_options
from tierd.query.records.events import MissingCause, MissingRecords
from tierd.query.records.resume_epochs import ResumeEpoch, StateBounds
from tierd.query.records.selection import Selection
from tierd.recovery.replay import target_history
from tierd.recovery.replay.progress import (
    Progress,
    ReplayedRange,
    ReplayKey,
    encode_checkpoint,
    encode_own_offsets,
    encode_restart,
    parse_history,
    target_of,
)
from tierd.recovery.replay.topic_writer import summarize_progress

KEY = ReplayKey("archive", "topic", "copy", Selection(partitions=(0, 2), since_ms=1000, key=b"\xff"))
STEP = Progress(
    {0: 20},
    [ReplayedRange(0, 10, 20, 0, 5, 5, 500)],
    [MissingRecords("t", 0, 3, 6, MissingCause.GAP, "lost")],
    Counter(zero_timestamp=1),
)
RECORDED = (
    b"copy/id/84c1ad49254e3b0ce5dfea74/0",
    b'{"version":1,"archive_id":"archive","topic_id":"topic","target_id":"id","selection":{"partitions":[0,2],'
    b'"since_ms":1000,"key":"/w==","read_committed":true},"number":0,"positions":[[0,20]],"spans":[[0,10,20,0,5,5,500]],'
    b'"skipped":[{"topic":"t","partition":0,"start":3,"stop":6,"cause":"gap","detail":"lost"}],'
    b'"altered":{"zero_timestamp":1}}',
)


def selecting(**filters):
    return replace(KEY, selection=replace(KEY.selection, **filters))


def test_checkpoint_format_is_stable():
    assert encode_checkpoint(KEY, "id", 0, STEP) == RECORDED
    assert parse_history([RECORDED], "copy", "id", is_unwritten=False).replays == {KEY: replace(STEP, checkpoints=1)}


def test_header_and_value_filters_are_stored_and_identify_a_replay():
    keys = [KEY, selecting(grep=""), selecting(grep="7"), *(selecting(headers=((b"a", v),)) for v in (b"", b"\xff"))]
    assert len({key.id for key in keys}) == len({key.transactional_id for key in keys}) == 5
    records = [encode_checkpoint(key, "id", 0, STEP) for key in keys]
    assert list(parse_history(records, "copy", "id", is_unwritten=False).replays) == keys


def test_every_part_of_the_key_changes_the_id_but_times_keep_the_transactional_id():
    others = [replace(KEY, **{name: "other"}) for name in ("archive_id", "topic_id", "target")]
    others += [selecting(limit=0), selecting(read_committed=False), selecting(since_ms=2000)]
    assert len({key.id for key in (KEY, *others)}) == 7
    assert [key.transactional_id == KEY.transactional_id for key in others] == [False] * 5 + [True]


@pytest.mark.parametrize(("written_id", "current_id", "is_unwritten"), [("old", "new", False), (None, None, True)])
def test_checkpoints_of_a_deleted_target_are_stale(written_id, current_id, is_unwritten):
    record = encode_checkpoint(KEY, written_id, 0, STEP)
    history = parse_history([record], "copy", current_id, is_unwritten=is_unwritten)
    assert (history.replays, history.stale_keys) == ({}, [record[0]])
    assert not parse_history([record, (record[0], None)], "copy", current_id, is_unwritten=is_unwritten).stale_keys


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (encode_checkpoint(KEY, "id", 1, STEP), "lost checkpoint 0"),
        ((RECORDED[0], RECORDED[1].replace(b'"since_ms"', b'"later_filter"')), "later_filter.*upgrade tierd"),
        ((b"copy/x", b"[]"), "cannot parse the checkpoint copy/x"),
        ((b"copy/x", b'{"version":4}'), "newer version"),
    ],
)
def test_unusable_progress_is_refused(record, expected):
    with pytest.raises(StartRefused, match=expected):
        parse_history([record], "copy", "id", is_unwritten=False)


def test_left_out_transactions_raise_the_version():
    record = encode_checkpoint(KEY, "id", 0, replace(STEP, left_out={(0, 12, 7)}))
    assert record[1].startswith(b'{"version":2,')
    assert parse_history([record], "copy", "id", is_unwritten=False).replays[KEY].left_out == {(0, 12, 7)}


def test_summary_replaces_earlier_checkpoints_only_once_it_is_complete():
    def parse(records):
        history = parse_history(records, "copy", "id", is_unwritten=False)
        return history.replays[KEY], history.stale_keys

    def step(number):
        span = ReplayedRange(0, 10 * number, 10 * number + 10, 11 * number, 11 * number + 10, 10, 1)
        return replace(STEP, positions={0: span.source_stop}, spans=[span], left_out={(0, number, 7)})

    old = [encode_checkpoint(KEY, "id", number, step(number)) for number in range(6)]
    before, _ = parse(old)
    parts = summarize_progress(before, {}, 2, 10)
    numbers = range(6, 6 + len(parts))
    new = [encode_checkpoint(KEY, "id", number, part, numbers) for number, part in zip(numbers, parts, strict=True)]
    assert new[0][1].startswith(b'{"version":2,')
    for number in numbers:  # a run is killed, and the next one continues with this number
        after, stale = parse([*old, *new[: number - 6], encode_checkpoint(KEY, "id", number, step(6))])
        assert (after.spans, after.checkpoints, stale) == ([*before.spans, *step(6).spans], number + 1, [])
    spans = [ReplayedRange(0, 0, 40, 0, 43, 40, 4), *before.spans[4:]]
    expected = replace(before, spans=spans, first_checkpoint=6, checkpoints=numbers.stop)
    for deleted in range(7):
        assert parse([*old[deleted:], *new]) == (expected, [key for key, _ in old[deleted:]])
    before.replace_with(parts)
    assert before == expected
    with pytest.raises(StartRefused, match="lost checkpoint 6"):
        parse(new[1:])


def test_search_options_and_the_bounds_of_a_state_survive_a_summary():
    key = selecting(where="value.a", latest_per_key=True, decoding=("--decode",))
    first = replace(STEP, unevaluated=2, has_doubts=True, bounds=StateBounds({0: 50}, [0], [1], [0, 2], [0, 1, 2]))
    old = [encode_checkpoint(key, "id", 0, first), encode_checkpoint(key, "id", 1, replace(STEP, unevaluated=3))]
    assert b'"where":"value.a","latest_per_key":true,"decoding":["--decode"]}' in old[0][1]
    assert (
        b'"unevaluated":2,"has_doubts":true,"bounds":{"end_offsets":{"0":50},"compacted":[0],"undecodable":[1],'
        in old[0][1]
    )
    released = [(old[0][0], old[0][1].replace(b',"sharing_keys":[0,2]', b""))]
    assert parse_history(released, "copy", "id", is_unwritten=False).replays[key].bounds.sharing_keys == []
    before = parse_history(old, "copy", "id", is_unwritten=False).replays[key]
    parts = summarize_progress(before, {}, 0, 10)
    numbers = range(2, 2 + len(parts))
    new = [encode_checkpoint(key, "id", number, part, numbers) for number, part in zip(numbers, parts, strict=True)]
    before.replace_with(parts)
    for progress in (before, parse_history(new, "copy", "id", is_unwritten=False).replays[key]):
        assert (progress.unevaluated, progress.has_doubts, progress.bounds) == (5, True, first.bounds)
    assert target_history.format_selection(key.selection).endswith("--where value.a --latest-per-key --decode`")


def test_mark_of_unknown_records_survives_later_checkpoints_and_a_summary():
    steps = [STEP, replace(STEP, after_unknown=True), STEP]
    old = [encode_checkpoint(KEY, "id", number, step) for number, step in enumerate(steps)]
    assert old[1][1].endswith(b'"after_unknown":true}')
    parts = summarize_progress(parse_history(old, "copy", "id", is_unwritten=False).replays[KEY], {}, 0, 10)
    numbers = range(3, 3 + len(parts))
    new = [encode_checkpoint(KEY, "id", number, part, numbers) for number, part in zip(numbers, parts, strict=True)]
    assert parse_history(new, "copy", "id", is_unwritten=False).replays[KEY].after_unknown


def test_last_epoch_of_each_partition_survives_a_summary():
    first, last = {0: ResumeEpoch(9, 1), 2: ResumeEpoch(4, 0, is_replaced=True)}, {0: ResumeEpoch(19, 3)}
    old = [encode_checkpoint(KEY, "id", n, replace(STEP, epochs=epochs)) for n, epochs in enumerate([first, last])]
    assert b'"epochs":[[0,9,1,false],[2,4,0,true]]' in old[0][1]
    parts = summarize_progress(parse_history(old, "copy", "id", is_unwritten=False).replays[KEY], {}, 0, 10)
    numbers = range(2, 2 + len(parts))
    new = [encode_checkpoint(KEY, "id", number, part, numbers) for number, part in zip(numbers, parts, strict=True)]
    assert parse_history(new, "copy", "id", is_unwritten=False).replays[KEY].epochs == first | last


def test_other_records_are_outside_the_key_prefix_of_checkpoints():
    keys = [encode_own_offsets(KEY, "id", "a/b", {})[0], encode_restart("copy", "id", {})[0]]
    assert [key.partition(b"/")[0] for key in keys] == [b"offsets:copy", b"restart:copy"]
    assert {target_of(key) for key in (*keys, RECORDED[0])} == {"copy"}


def test_restart_voids_earlier_records_at_every_step_and_after_compaction():
    old = [RECORDED, encode_checkpoint(KEY, "id", 1, STEP), encode_own_offsets(KEY, "id", "g", {0: [3]})]
    log = [encode_restart("copy", "id", {0: 0}), *old, encode_restart("copy", "id", {0: 9})]
    for deleted, (key, _) in enumerate(old):
        compacted = [record for at, record in enumerate(log) if record[0] not in dict(log[at + 1 :])]
        for records in (log, compacted):
            history = parse_history(records, "copy", "id", is_unwritten=False)
            assert (history.replays, history.own_offsets, history.restart_offsets) == ({}, {}, {0: 9})
            assert history.stale_keys == [record[0] for record in old[deleted:]]
        log.append((key, None))
    history = parse_history([*log, RECORDED], "copy", "id", is_unwritten=False)
    assert (history.replays[KEY].records, history.stale_keys) == (5, [])
    assert parse_history(log, "copy", "recreated", is_unwritten=False).restart_offsets is None


def test_truncated_target_is_refused():
    target_history.check_not_truncated(KEY, STEP, {0: 5})
    with pytest.raises(StartRefused, match="copy-0 ends at offset 4"):
        target_history.check_not_truncated(KEY, STEP, {0: 4})


def test_deleted_replayed_records_are_reported():
    progress = Progress(spans=[ReplayedRange(0, 10, 20, 3, 8, 5, 500)])
    assert not any(target_history.deletion_warnings(KEY, progress, {0: 3, 1: 9}))
    assert "copy-0 starts at offset 4" in next(target_history.deletion_warnings(KEY, progress, {0: 4}))


def test_relative_times_are_refused_only_if_they_may_repeat_records():
    replays = {selecting(until_ms=5000): STEP}
    target_history.check_relative_times(selecting(since_ms=5000, until_ms=9000), replays)
    with pytest.raises(StartRefused, match=r"--since 1970-01-01T00:00:01\.000Z"):
        target_history.check_relative_times(selecting(since_ms=4999, until_ms=9000), replays)


@pytest.mark.parametrize(
    ("filters", "is_overlapping"),
    [
        ({"from_offset": 19}, True),
        ({"from_offset": 20}, False),
        ({"to_offset": 10}, False),
        ({"key": b""}, False),
        ({"partitions": (2,)}, False),
    ],
)
def test_overlap_with_an_earlier_replay_is_reported(filters, is_overlapping):
    assert any(target_history.overlap_warnings(selecting(**filters), {KEY: STEP})) == is_overlapping


@pytest.mark.parametrize("key", [b"", b"\xff\xfe"])
def test_printed_options_give_the_same_selection(key):
    bounds = {"since_ms": 0, "until_ms": 1_700_000_000_123, "from_offset": 0, "to_offset": 9, "max_lateness_ms": 0}
    bounds |= {"headers": ((b"a b", b"="), (b"c", key), (b"d", b"\0")), "grep": r"it's \d+"}
    selection = Selection(partitions=(0, 2), key=key, limit=3, read_committed=False, **bounds)
    command = click.command("parse")(selection_options(lambda selection: selection))
    words = shlex.split(target_history.format_selection(selection).strip("`"))
    assert command.main(words, standalone_mode=False) == selection
