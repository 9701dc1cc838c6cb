"""Booleans, choices and lists, and the spellings of each type of setting."""

import json
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.config.location_types import Address
from tierd.config.model import daemon_settings, parse_window
from tierd.config.serving import find_warnings
from tierd.config.times import parse_time_ms
from tierd.config.topic_definitions import BY_NAME
from tierd.config.units import parse_bool, parse_byte_rate, parse_bytes, parse_integer, parse_list, parse_ms
from tierd.config.urls import parse_bucket_url, parse_endpoint_url

KINDS = {field.setting.path: field.setting.kind for field in daemon_settings()} | {
    name: rule.kind for name, rule in BY_NAME.items()
}


def load_with(tmp_path: Path, *sets: str):
    return load(CommandLineOptions(data=(Path("d"),), sets=sets), base=tmp_path)


@pytest.mark.parametrize(
    ("raw", "items"),
    [
        *((raw, ["a", "b"]) for raw in ("a,b", " a , b, ", '["a","b"]', "[ 'a',\n'b', ]", "[a,b]", '"a","b"', '"a,b"')),
        *((raw, ["a", "b"]) for raw in (["a", " b"], '\'["a", "b"]\'', "[\u201ca\u201d, \u201cb\u201d]")),
        *((raw, []) for raw in ("", "[]", " , ")),
        ('["a,b", "[0-9]*"]', ["a,b", "[0-9]*"]),
        ("a[x,y]*,b", ["a[x,y]*", "b"]),
        ("[ab]*,x[12]", ["[ab]*", "x[12]"]),
        ("[12]", ["[12]"]),
    ],
)
def test_parses_lists_of_patterns(raw, items):
    assert parse_list(raw, patterns=True) == items


@pytest.mark.parametrize("raw", ['["a", "b"', '["a" "b"]', '["a]', '[["a"]]', [["a"]], '["a"],b'])
def test_malformed_array_is_refused(raw):
    with pytest.raises(ValueError, match=r"closing bracket|unbalanced quotes|must not contain lists"):
        parse_list(raw)


@pytest.mark.parametrize("unit", ["[", "[]", " ", ",", "a[,", "[a"])
def test_long_list_is_parsed_without_recursion_or_backtracking(unit):
    assert len(parse_list(unit * 100_000, patterns=True)) <= 100_000


@given(st.lists(st.text("ab,[]'\"\\* \u00e9", min_size=1).map(str.strip).filter(bool), max_size=4))
def test_json_array_parses_back(items):
    assert parse_list(json.dumps(items), patterns=True) == items


@pytest.mark.parametrize(
    ("name", "raw", "value"),
    [
        *(("retention.ms", raw, None) for raw in ("unlimited", "Forever", "none", float("inf"), "\u22121")),
        ("retention.ms", 6.048e8, 604_800_000),
        ("remote.upload.bytes.per.second", "10MiB/s", 10 << 20),
        ("remote.upload.bytes.per.second", "off", None),
        ("remote.requests.per.second", "100/s", 100),
        ("remote.verify.budget.requests", "-1", None),
        ("remote.verify.sample.percent", "10 %", 10),
        ("remote.verify.window", "2:00 \u2013 5:00 UTC", "02:00-05:00"),
        ("remote.verify.window", "10pm to 12am", "22:00-00:00"),
        ("remote.verify.window", "Off", None),
        ("offsets.retention.minutes", "7d", 10_080),
        ("offsets.retention.minutes", "60", 60),
        ("quota.window.size.seconds", "1min", 60),
        ("min.cleanable.dirty.ratio", "25%", 0.25),
        ("log.level", " WARN ", "warning"),
        ("remote.compression", "ZSTD", "zstd"),
        ("listener.security.protocol", "sasl-ssl", "SASL_SSL"),
        ("message.timestamp.type", "log_append_time", "LogAppendTime"),
        ("cleanup.policy", "[Compact,delete]", frozenset({"compact", "delete"})),
        ("preallocate", "Yes", True),
        ("preallocate", 0, False),
        ("remote.s3.storage.class.log", "glacier", "glacier"),
        ("remote.s3.storage.class.log", "Cold", "Cold"),
        ("remote.s3.proxy", "None", "none"),
        ("listener.sasl.oauthbearer.expected.audience", '["a", "b"]', "a,b"),
    ],
)
def test_setting_takes_the_shared_spellings(name, raw, value):
    assert KINDS[name].read(raw) == value


@pytest.mark.parametrize(
    ("name", "raw", "cause"),
    [
        ("retention.ms", "never", "ambiguous"),
        ("retention.ms", float("nan"), "expected a number"),
        ("retention.ms", "1e400y", "no more than"),
        ("segment.bytes", "unlimited", "cannot be unlimited"),
        ("offsets.retention.minutes", "soon", "expected a number of minutes"),
        ("min.cleanable.dirty.ratio", "1e400", "no more than 1"),
        ("prices.egress", "1e400", "too large"),
    ],
)
def test_invalid_setting_is_refused_with_its_cause(name, raw, cause):
    with pytest.raises(ValueError, match=cause):
        KINDS[name].read(raw)


@pytest.mark.parametrize(
    ("name", "text"), [("retention.ms", "1h"), ("preallocate", "yes"), ("cleanup.policy", "DELETE")]
)
def test_clients_are_held_to_kafkas_spellings(name, text):
    with pytest.raises(ValueError, match=r"Not a number|either true or false|must be one of"):
        KINDS[name].read_kafka(text)


def test_every_displayed_default_parses_back():
    defaults = {field.setting.path: field.default for field in daemon_settings() if not field.required}
    defaults = {name: value for name, value in defaults.items() if value is not None and not name.endswith(".client")}
    for name, value in (defaults | {name: rule.default for name, rule in BY_NAME.items()}).items():
        if name != "internal.segment.bytes":
            assert KINDS[name].read(KINDS[name].show(value)) == value, name


def test_mode_in_upper_case_gets_the_defaults_of_that_mode(tmp_path):
    options = CommandLineOptions(state=Path("s"), remote="file:b", sets=("mode=ARCHIVE",))
    assert not load(options, base=tmp_path).auto_create_topics


def test_array_in_set_excludes_topics(tmp_path):
    watch = load_with(tmp_path, 'watch.topics.exclude=["a","b*"]').watch
    assert [watch.wants(topic) for topic in ("a", "bc", "c")] == [False, False, True]


@pytest.mark.parametrize(
    ("assignment", "warning"),
    [
        ("watch.topics.exclude=^tmp-.*$", "not regular expressions"),
        ("watch.topics.exclude=a b", "separated by commas"),
        ("watch.topics.include=.*", "start with a period"),
        ("watch.topics.exclude=[orders]", "leave out the brackets"),
        ("super.users=User:a,User:b", "semicolons"),
        ("remote.s3.storage.class.manifest=standard-ia", "write STANDARD_IA"),
        ("remote.s3.storage.class.log=STANDARD_IA", None),
        ("remote.s3.storage.class.log=cold", None),
        ("watch.topics.exclude=tmp.*,t-[!0-9]?,[a-z]", None),
    ],
)
def test_value_that_probably_matches_nothing_causes_a_warning(tmp_path, assignment, warning):
    warnings = find_warnings(load_with(tmp_path, assignment))
    assert any(warning in line for line in warnings) if warning else not warnings


def test_malformed_array_is_reported_with_its_setting(tmp_path):
    with pytest.raises(SettingsError, match=r"watch.topics.exclude.*closing bracket"):
        load_with(tmp_path, 'watch.topics.exclude=["a"')


def test_table_in_the_manual_is_true():
    parsers = {
        "Number": parse_integer,
        "Duration": parse_ms,
        "Size": parse_bytes,
        "Byte rate": parse_byte_rate,
        "Boolean": parse_bool,
        "Time": parse_time_ms,
        "Daily window": parse_window,
        "Address": Address().read,
        "Bucket URL": parse_bucket_url,
        "Endpoint": parse_endpoint_url,
    }
    rows = re.findall(
        r"^\| ([\w ]+) \| (`.*) \| (`.*) \|$",
        (Path(__file__).parents[2] / "docs/reference/values.md").read_text(),
        re.M,
    )
    assert [row[0] for row in rows] == list(parsers)
    for name, accepted, refused in rows:
        for text in re.findall("`(.+?)`", accepted):
            parsers[name](text)
        for text in re.findall("`(.+?)`", refused):
            with pytest.raises(ValueError, match=r"\w"):
                parsers[name](text)
