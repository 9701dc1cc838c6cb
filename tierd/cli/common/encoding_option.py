"""The option --encoding of the commands that write records as text."""

import click

from tierd.cli.common.parameter_types import ChoiceType
from tierd.tools.export.record_formats import Encoding

encoding_option = click.option(
    "--encoding",
    type=ChoiceType(Encoding),
    default=Encoding.UTF8.value,
    help="How keys and values are written; utf8 marks bytes that are not UTF-8. Default: utf8.",
)
