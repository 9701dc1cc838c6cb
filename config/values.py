"""Reads and formats the value of a setting."""

from tierd.config.model import SettingField
from tierd.config.places import Secret
from tierd.config.section import Section

NOT_SET = "not set"


def get_value(where: SettingField, section: Section) -> object:
    """Return the setting's value. *section* is the object at which the attribute chain of *where* starts."""
    value: object = section
    for attribute in where.attributes:
        value = getattr(value, attribute)
    return value


def format_value(where: SettingField, value: object) -> str:
    """Format *value* for display, hiding secrets."""
    if value is None:
        return NOT_SET
    return "(secret)" if isinstance(where.setting.kind, Secret) else where.setting.kind.show(value)
