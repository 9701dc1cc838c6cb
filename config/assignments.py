"""Writes the values of one source, such as the file or the environment, into a `SettingsDraft`."""

from dataclasses import dataclass
from pathlib import Path

from tierd.config.allowed_values import with_allowed
from tierd.config.forgotten_units import find_forgotten_unit
from tierd.config.location_types import BucketUrl, FilePath, FilePaths
from tierd.config.problems import SettingsDraft, without_credentials
from tierd.config.removed_settings import REMOVED, describe_removed
from tierd.config.setting_names import DATA_DIRS, describes_installation, find_field
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_patterns import find_table_name_error
from tierd.config.unknown_names import UNKNOWN, describe_unknown, describe_unknown_topic_setting
from tierd.config.urls import advise_on_azure_url
from tierd.config.watch import Properties

_CREDENTIALS_IN_URL = (
    "the URL must not contain credentials; set remote.s3.access.key.id and remote.s3.secret.access.key in tierd.toml,"
    " or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment"
)


@dataclass(frozen=True, slots=True)
class DraftWriter:
    """Each assignment replaces an earlier one, so sources are written from the lowest precedence to the highest."""

    draft: SettingsDraft
    source: str
    """The origin of the values, as `tierd config show` prints it."""
    base: Path
    """The directory against which relative paths are resolved."""
    skips_installation: bool = False
    """Whether to ignore the settings that `describes_installation` selects."""

    def set_daemon_value(self, path: str, value: object) -> None:
        path = "data" if path == DATA_DIRS else path
        draft, field = self.draft, find_field(path)
        if draft.is_full or self._refuse_removed(path, path):
            return
        if field is None:
            draft.wrong(path, None, describe_unknown(path))
            return
        if self.skips_installation and describes_installation(path):
            return
        draft.sources[path] = self.source
        if path == "remote.url" and without_credentials(str(value)) != str(value):
            draft.wrong(path, value, advise_on_azure_url(str(value)) or _CREDENTIALS_IN_URL)
        elif path == "remote.s3.endpoint" and isinstance(value, str):
            draft.daemon[path] = without_credentials(value)  # botocore ignores them, and messages show the endpoint
        elif isinstance(field.setting.kind, Properties):
            self._set_property(field.setting.path, path, value)
        elif isinstance(field.setting.kind, FilePath | FilePaths | BucketUrl):
            draft.daemon[path] = field.setting.kind.resolve(value, self.base)
        else:
            draft.daemon[path] = value

    def _refuse_removed(self, path: str, name: str) -> bool:
        """Return whether *name* is a removed setting, which is then left out."""
        if name in REMOVED:
            self.draft.refuse(path, None, describe_removed(name), source=self.source)
        return name in REMOVED

    def _set_property(self, table: str, path: str, value: object) -> None:
        """Set one entry of a table with free-form names, such as `watch.client`."""
        values = self.draft.daemon.setdefault(table, {})
        if path == table and value == "":
            return  # this is how an empty table is displayed
        if path == table or not isinstance(values, dict):
            self.draft.wrong(path, None, f"is a table: set {table}.NAME instead")
        else:
            values[path.removeprefix(f"{table}.")] = value

    def set_topic_value(self, path: str, name: str, value: object, into: dict[str, str]) -> None:
        """Validate the topic setting *name* and store it in *into*. Messages call it *path*."""
        rule = BY_NAME.get(name)
        if self.draft.is_full or self._refuse_removed(path, name):
            return
        if rule is None:
            reason = describe_unknown_topic_setting(name)
            tail = max((known for known in BY_NAME if name.endswith(f".{known}")), key=len, default=None)
            if path.startswith("topics.") and tail is not None and reason == UNKNOWN:
                reason += f"; did you mean {tail}?; a topic name with dots needs quotes"
            self.draft.wrong(path, None, reason)
            return
        self.draft.sources[path] = self.source
        try:
            into[name] = rule.kind.text(rule.kind.read(value))
        except ValueError as error:
            self.draft.wrong(path, value, with_allowed(error, rule.kind.allowed))
            return
        if (unit_error := find_forgotten_unit(name, value, into[name])) is not None:
            self.draft.refuse(path, value, unit_error, "this limit is off", source=self.source)
            into[name] = "-1"  # not left out, because a limit from a lower layer would then apply

    def check_topic_name(self, path: str, topic: str) -> bool:
        reason = find_table_name_error(topic)
        if reason is not None:
            self.draft.wrong(path, None, reason)
        return reason is None
