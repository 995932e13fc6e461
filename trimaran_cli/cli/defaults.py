"""Options that the command line does not name: they come from the environment, then from the settings file."""

from __future__ import annotations

import os
from pathlib import Path

from cyclopts import App, ArgumentCollection, Token

from trimaran.ownership import refuse_planted
from trimaran.settings import COMMAND_LINE_ONLY, PATH_KEYS, as_text, from_environment, read_file, variable_of


def fill_options(_app: App, _commands: tuple[str, ...], arguments: ArgumentCollection) -> None:
    """Give a value to each option that the command line does not name. Cyclopts calls this before it converts types."""
    by_name = {argument.name: argument for argument in arguments}

    def value_of(option: str) -> str:
        tokens = by_name[option].tokens if option in by_name else []
        return tokens[-1].value if tokens else from_environment(option)

    table = read_file(value_of("--config"), value_of("--home"))
    for argument in arguments:
        if argument.tokens or not argument.name.startswith("--") or not argument.parse:
            continue
        variable = variable_of(argument.name)
        key = argument.name.removeprefix("--").replace("-", "_")
        if key in COMMAND_LINE_ONLY:
            continue
        if variable in os.environ:
            argument.append(Token(keyword=variable, value=os.environ[variable], source="environment"))
        elif key in table:
            argument.append(Token(keyword=key, value=as_text(table[key]), source="file"))
    for key in PATH_KEYS:
        if (option := f"--{key.replace('_', '-')}") in by_name and (path := value_of(option)):
            refuse_planted(Path(path))
