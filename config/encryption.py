"""Settings for client-side encryption of uploaded segments."""

from pathlib import Path
from typing import Annotated

from tierd.config.location_types import FilePaths
from tierd.config.section import Section, Setting
from tierd.config.value_types import Text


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
            "Id of the key that encrypts new segments (see `tierd keys list`). Not set: no encryption.",
        ),
    ] = None
