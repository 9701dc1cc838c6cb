"""The building blocks of the settings model: the `Section` base class and the `Setting` field annotation."""

from dataclasses import dataclass
from typing import Any, Protocol

from pydantic import BaseModel, ConfigDict, GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema


class SettingType(Protocol):
    """The interface of a daemon setting's value type. Topic settings need the larger `value_types.ValueType`."""

    @property
    def allowed(self) -> str: ...

    def read(self, raw: object) -> Any: ...

    def show(self, value: Any) -> str: ...


@dataclass(frozen=True, slots=True)
class Setting:
    """A field annotation with the setting's path in tierd.toml, value type and description. None means not set."""

    path: str
    kind: SettingType
    doc: str

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_plain_validator_function(self._read)

    def _read(self, raw: object) -> object:
        return None if raw is None else self.kind.read(raw)


class Section(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", arbitrary_types_allowed=True)
