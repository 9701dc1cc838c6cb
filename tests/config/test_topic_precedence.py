"""Precedence of topic settings, capping of local limits, and conflicts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_precedence import EffectiveSetting, Source, TopicDefaults
from tierd.config.topic_settings import DAY_MS, TopicSettings

PLAIN = TopicDefaults(tiering=True)
SMALL, BIGGER, BIG, LARGE, HUGE = ("1048576", "2097152", "3145728", "4194304", "5242880")


def test_highest_precedence_layer_wins() -> None:
    everything = TopicDefaults(
        tiering=True,
        defaults={"segment.bytes": SMALL},
        set_overrides={"segment.bytes": BIGGER},
        topics={"t": {"segment.bytes": LARGE}},
    )
    assert PLAIN.resolve("t").segment_bytes == 1 << 30
    assert TopicDefaults(tiering=True, defaults={"segment.bytes": SMALL}).resolve("t").segment_bytes == int(SMALL)
    assert everything.resolve("u").segment_bytes == int(BIGGER)
    assert everything.resolve("t").segment_bytes == int(LARGE)
    assert everything.resolve("t", {"segment.bytes": HUGE}).segment_bytes == int(HUGE)


def test_adopted_topic_has_unlimited_retention_unless_overridden() -> None:
    layers = TopicDefaults(
        tiering=True,
        defaults={"retention.ms": "1000"},
        set_overrides={"retention.ms": "2000", "segment.ms": "5"},
        topics={"known": {"retention.ms": "3000"}},
    )
    adopted = layers.resolve("t", adopted=True)
    assert adopted.retention_ms is None
    assert adopted.retention_bytes is None
    assert adopted.local_retention_ms is None
    assert adopted.local_retention_bytes is None
    assert adopted.segment_ms is None
    assert adopted.tierd_archive_max_age_ms == 3_600_000  # or its last records would never be uploaded
    assert adopted.remote_storage_enable
    assert not adopted.compacted
    assert layers.resolve("known", adopted=True).retention_ms == 3000
    assert layers.resolve("t", {"retention.ms": "4000"}, adopted=True).retention_ms == 4000


@pytest.mark.parametrize("adopted", [False, True])
@pytest.mark.parametrize("topic", ["__consumer_offsets", "__transaction_state"])
def test_internal_topics_stay_compacted_and_local(topic: str, adopted: bool) -> None:
    layers = TopicDefaults(
        tiering=True, defaults={"cleanup.policy": "delete", "retention.ms": "1"}, topics={topic: {"retention.ms": "7"}}
    )
    settings = layers.resolve(topic, {"remote.storage.enable": "true"}, adopted=adopted)
    assert settings.compacted
    assert not settings.deletes
    assert not settings.remote_storage_enable
    assert settings.retention_ms == 7
    with pytest.raises(TopicConfigError, match="never tiered"):
        layers.check(topic, {"remote.storage.enable": "true"})


def test_remote_storage_cannot_be_enabled_without_a_bucket() -> None:
    local = TopicDefaults(tiering=False)
    assert not local.resolve("t").remote_storage_enable
    with pytest.raises(TopicConfigError, match="without a bucket"):
        local.check("t", {"remote.storage.enable": "true"})
    assert local.check("t", {"remote.storage.enable": "false"}) == {"remote.storage.enable": "false"}


@pytest.mark.parametrize(
    ("defaults", "created", "local"),
    [
        ({}, {}, DAY_MS),
        ({}, {"retention.ms": "1000"}, 1000),  # built in, capped
        ({"local.retention.ms": "5000"}, {"retention.ms": "1000"}, 1000),  # a default for the topic, capped
        ({"local.retention.ms": "-1"}, {"retention.ms": "1000"}, 1000),
        ({}, {"local.retention.ms": "-2", "retention.ms": "1000"}, 1000),
        ({}, {"local.retention.ms": "-2"}, None),
        ({}, {"local.retention.ms": "-1"}, None),
        ({}, {"local.retention.ms": "500", "retention.ms": "1000"}, 500),
    ],
)
def test_a_local_limit_is_capped_at_the_total(
    defaults: dict[str, str], created: dict[str, str], local: int | None
) -> None:
    layers = TopicDefaults(tiering=True, defaults=defaults)
    assert layers.check("t", created) == created
    assert layers.resolve("t", created).local_retention_ms == local


@pytest.mark.parametrize(
    ("defaults", "created"),
    [
        ({}, {"local.retention.ms": "2000", "retention.ms": "1000"}),
        ({}, {"local.retention.bytes": "-1", "retention.bytes": "1000"}),
        ({"retention.ms": "1000"}, {"local.retention.ms": "2000"}),
    ],
)
def test_explicit_local_limit_above_the_total_is_rejected(defaults: dict[str, str], created: dict[str, str]) -> None:
    with pytest.raises(TopicConfigError, match="must not be more than"):
        TopicDefaults(tiering=True, defaults=defaults).check("t", created)


def test_effective_settings_report_their_source() -> None:
    layers = TopicDefaults(tiering=False, set_overrides={"segment.bytes": SMALL})
    found = {
        setting.name: setting
        for setting in layers.in_force("t", {"retention.ms": "1000", "compression.zstd.level": "7"})
    }
    assert found["segment.bytes"] == EffectiveSetting("segment.bytes", SMALL, Source.SET)
    assert found["retention.ms"] == EffectiveSetting("retention.ms", "1000", Source.TOPIC)
    assert found["compression.zstd.level"] == EffectiveSetting("compression.zstd.level", "7", Source.TOPIC)
    assert found["preallocate"] == EffectiveSetting("preallocate", "false", Source.BUILT_IN)
    assert found["remote.storage.enable"] == EffectiveSetting("remote.storage.enable", "false", Source.FORCED)


LIMITS = st.sampled_from(["-2", "-1", "0", "1000", "2000"])
LAYER = st.fixed_dictionaries(
    {}, optional={"local.retention.ms": LIMITS, "retention.ms": LIMITS.filter(lambda text: text != "-2")}
)


@given(LAYER, LAYER, LAYER, LAYER, st.booleans())
def test_local_retention_never_exceeds_total_retention(
    defaults: dict[str, str], sets: dict[str, str], topic: dict[str, str], created: dict[str, str], adopted: bool
) -> None:
    layers = TopicDefaults(tiering=True, defaults=defaults, set_overrides=sets, topics={"t": topic})
    settings: TopicSettings = layers.resolve("t", created, adopted=adopted)
    if settings.retention_ms is not None:
        assert settings.local_retention_ms is not None
        assert settings.local_retention_ms <= settings.retention_ms
    assert settings.local_retention_ms is None or settings.local_retention_ms >= 0


def test_durability_defaults_to_disk_except_in_a_mirror() -> None:
    for topic in ("t", "__consumer_offsets", "__transaction_state"):
        assert PLAIN.resolve(topic).tierd_acks_durability == "disk"
    assert TopicDefaults(tiering=True, mirrored=True).resolve("t").tierd_acks_durability == "cache"
    configured = TopicDefaults(tiering=True, mirrored=True, defaults={"tierd.acks.durability": "disk"})
    assert configured.resolve("t").tierd_acks_durability == "disk"
