"""Settings for client-side encryption of uploaded segments."""

from pathlib import Path
from typing import Annotated

from tierd.config.location_types import FilePaths
from tierd.config.section import Section, Setting
from tierd.config.value_types import Text

NO_KEY = "none"


class Encryption(Section):
    key_files: Annotated[
        tuple[Path, ...],
        Setting(
            "remote.encryption.key.files",
            FilePaths(none=True),
            "PEM files of the RSA private keys that encrypt segments. A key's id is its file name without the "
            "extension. Keep every key that segments still use.",
        ),
    ] = ()
    active: Annotated[
        str | None,
        Setting(
            "remote.encryption.key.active",
            Text(),
            "Id of the key that encrypts new data (see `tierd keys list`), or none to upload plain text. Required with "
            "several key files. Not set: the only key file.",
        ),
    ] = None

    @property
    def ids(self) -> list[str]:
        return [path.stem for path in self.key_files]

    @property
    def is_turned_off(self) -> bool:
        """Whether plain text was asked for explicitly. Only then may it be added to an encrypted archive."""
        return self.active == NO_KEY and NO_KEY not in self.ids

    @property
    def writer_key(self) -> str | None:
        """The id of the key for new data. Several keys without an active one are refused, but still encrypt."""
        return None if self.is_turned_off else self.active or next(iter(self.ids), None)
