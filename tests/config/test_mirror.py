"""Mirror mode settings: their sources, the topic defaults, and what is refused or ignored."""

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.serving import load_for_serving
from tierd.config.topic_settings import HOUR_MS, MIB


def report(tmp_path, *sets, **given):
    options = {"mode": "mirror", "data": (tmp_path / "d",), "remote": "file:/archive", "bootstrap": "kafka:9092"}
    return load_for_serving(CommandLineOptions(sets=sets, **options | given))


def test_options_belong_to_the_mode_that_the_file_names(tmp_path):
    (path := tmp_path / "tierd.toml").write_text(
        'mode = "mirror"\n[mirror]\ntopics.exclude = ["tmp-*"]\n'
        '[mirror.client]\nconfig = "source.properties"\n"client.rack" = "a"\n'
    )
    loaded = report(tmp_path, mode=None, config=path)
    mirror = loaded.settings.mirror
    assert mirror.client_properties() == {"bootstrap.servers": "kafka:9092", "client.rack": "a"}
    assert mirror.client_config == tmp_path / "source.properties"
    assert [mirror.wants(name) for name in ("orders", "tmp-1", "__consumer_offsets")] == [True, False, False]
    assert loaded.warnings == ()


def test_environment_alone_configures_a_mirror(tmp_path):
    environment = {
        "TIERD_MODE": "mirror",
        "TIERD_MIRROR_BOOTSTRAP": "a:1,b:2",
        "TIERD_MIRROR_CLIENT_CONFIG": "/etc/source.properties",
        "TIERD_MIRROR_CLIENT_SASL_PASSWORD": "hidden",
        "TIERD_MIRROR_FETCH_BYTES_PER_SECOND": "10MiB",
    }
    mirror = report(tmp_path, mode=None, bootstrap=None, environment=environment).settings.mirror
    assert mirror.client_properties() == {"bootstrap.servers": "a:1,b:2", "sasl.password": "hidden"}
    assert (str(mirror.client_config), mirror.bytes_per_second) == ("/etc/source.properties", 10 * MIB)
    assert "hidden" not in repr(mirror)


@pytest.mark.parametrize(
    ("sets", "given", "path"),
    [
        ((), {"remote": None}, "remote.url"),
        ((), {"bootstrap": None}, "mirror.bootstrap"),
        (("watch.bootstrap=a:1",), {}, "watch.bootstrap"),
        (("mirror.bootstrap=a:1",), {"mode": None, "bootstrap": None}, "mirror.bootstrap"),
        (("mirror.client.sasl.password=x",), {}, "mirror.client.sasl.password"),
    ],
)
def test_refused(tmp_path, sets, given, path):
    assert [str(problem).split(":")[0] for problem in report(tmp_path, *sets, **given).problems] == [path]


def test_bucket_keeps_everything_and_the_disk_a_short_tail(tmp_path):
    topic = report(tmp_path).settings.topic_defaults.resolve("orders")
    assert (topic.lets_go, topic.local_retention_ms, topic.local_retention_bytes) == (False, HOUR_MS, 128 * MIB)


def test_settings_that_drop_records_are_ignored_with_a_warning(tmp_path):
    sets = "tierd.disk.drop.bytes=1GiB", "cleanup.policy=compact", "topics.t.remote.storage.enable=false"
    loaded = report(tmp_path, *sets)
    topic = loaded.settings.topic_defaults.resolve("t")
    assert (loaded.settings.disk_drop_bytes, topic.compacted, topic.remote_storage_enable) == (None, False, True)
    for name in ("tierd.disk.drop.bytes", "cleanup.policy", "remote.storage.enable"):
        assert any(name in line and "ignored in mirror mode" in line for line in loaded.warnings)
    assert loaded.settings.topic_defaults.resolve("__consumer_offsets").compacted


def test_schemas_outlive_a_general_retention(tmp_path):
    defaults = report(tmp_path, "topics.*.retention.ms=30d").settings.topic_defaults
    assert (defaults.resolve("orders").lets_go, defaults.resolve("_schemas").lets_go) == (True, False)
