"""Finds the combinations of settings that would expose records, and turns off what is unsafe (`problems.Refusal`)."""

from collections.abc import Iterator

from tierd.config.encryption import NO_KEY
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.problems import Refusal, SettingProblem

ACTIVE_KEY = "remote.encryption.key.active"


def find_refusals(settings: Settings) -> Iterator[Refusal]:
    encryption = settings.remote.encryption
    if mode_of(settings).writes_bucket and encryption.active is None and len(encryption.key_files) > 1:
        why = f"required with several key files: name the key for new data ({', '.join(encryption.ids)}), or {NO_KEY}"
        yield Refusal(SettingProblem(ACTIVE_KEY, None, why), f"new data is encrypted with {encryption.writer_key}")
