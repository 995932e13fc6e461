"""`@verb` declares something that a user can do: its parameters with their defaults, its report, and its marks.

The declared method has only a docstring. Calling it sends the call to the peer (`trimaran/connection.py`). Parameters and
reports must be paths, or types that msgspec converts. A parameter named `on_...` is a callback with one argument.
A parameter `group`, `entry`, or `shared` for GROUP/NAME, chooses the cluster.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from types import NoneType
from typing import Any, Final, Protocol, TypeAlias, TypeVar, cast, get_args, get_type_hints

import msgspec

from trimaran.errors import not_utf8, usage_error

AnyPath: TypeAlias = str | os.PathLike[str]
Method = TypeVar("Method", bound=Callable[..., Any])


class Asks(Enum):
    """The cluster that gets a call, when the home has several."""

    GROUP = auto()  # that of the group which the call names; else the first
    # The same, but refused if two have a group of that name: the verb gives access.
    UNAMBIGUOUS_GROUP = auto()
    EACH_CLUSTER = auto()  # their lists are joined
    ANY_CLUSTER = auto()  # the one that finds what the call names


@dataclass(frozen=True)
class Verb:
    name: str  # such as "members.remove"
    method: Callable[..., Any]
    is_for_page: bool
    asks: Asks

    @functools.cached_property
    def types(self) -> dict[str, Any]:
        """The type of each parameter, and of the report as "return"."""
        return get_type_hints(self.method)

    def bind(self, *positional: Any, **named: Any) -> dict[str, Any]:
        """Return all arguments of a call by name, with the defaults. Raises TypeError, as any function does."""
        bound = inspect.signature(self.method).bind(None, *positional, **named)
        bound.apply_defaults()
        return {name: value for name, value in bound.arguments.items() if name != "self"}

    def encode(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments as data, without the callbacks. Paths become absolute. Raises TrimaranError."""
        data = {name: value for name, value in arguments.items() if not name.startswith("on_")}
        try:
            for name, value in data.items():
                kinds = get_args(self.types[name])
                if os.PathLike[str] in kinds and (value is not None or NoneType not in kinds):
                    if not os.fspath(value):  # Python would take the current folder
                        raise usage_error(f"The path `{name}` is empty.", "Name a file or a folder.")
                    data[name] = str(Path(value).expanduser().absolute())
            msgspec.msgpack.encode(data)
        except UnicodeEncodeError as error:
            raise not_utf8(error) from None
        except (TypeError, OverflowError, OSError, RuntimeError) as error:
            raise usage_error(f"An argument of {self.name} cannot be used: {error}.") from None
        return data

    def decode_event(self, callback: str, value: Any) -> Any:
        function = get_args(self.types[callback])[0]  # of `Callable[[Value], None] | None`
        (value_type,), _ = get_args(function)
        return msgspec.convert(value, value_type)


class Caller(Protocol):
    def call(self, verb: Verb, arguments: dict[str, Any]) -> Any: ...


class Subject:
    """A class whose methods are verbs. Its name begins theirs, as in `invites.create`."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller


VERBS: Final[dict[str, Verb]] = {}  # by name


def name_of(method: Callable[..., Any]) -> str:
    return re.sub(r"(?<=.)(?=[A-Z])", "_", method.__qualname__).lower().replace("._", ".")


def verb(*, page: bool = False, asks: Asks = Asks.GROUP) -> Callable[[Method], Method]:
    """Declare a method of a `Subject` as a verb. With `page`, the web UI may call it."""

    def declare(method: Method) -> Method:
        declared = Verb(name_of(method), method, page, asks)
        VERBS[declared.name] = declared

        @functools.wraps(method)
        def call(self: Subject, /, *positional: Any, **named: Any) -> Any:
            return self._caller.call(declared, declared.bind(*positional, **named))

        return cast(Method, call)

    return declare
