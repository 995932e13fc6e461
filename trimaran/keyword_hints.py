"""Rewrites the command-line options in the daemon's errors as the keyword arguments that a Python caller would pass."""

from __future__ import annotations

import re
from typing import Any, Final

from trimaran.daemon.routing import Clusters
from trimaran.errors import TrimaranError
from trimaran.reports.sync import OPTION_FLAGS
from trimaran.rpc.method import RpcMethod

# The options whose keyword is not simply their name with underscores.
_KEYWORDS: Final = {"o": "to", "output": "to", "timeout": "timeout_seconds"} | {
    flag: keyword for keyword, flag in OPTION_FLAGS.items()
}
# A complete command works as it is, so it is matched first, and skipped.
_OPTION: Final = re.compile(r"`trimaran [^`]*`|: trimaran .*|(?<![\w/'-])`?--?(?P<name>[a-z][a-z-]*)`?")


class LibraryClusters(Clusters):
    """Routes calls like `Clusters`, and words their errors for Python."""

    def call(self, method: RpcMethod, arguments: dict[str, Any]) -> Any:
        try:
            return super().call(method, arguments)
        except TrimaranError as error:
            # `get` passes some of its keywords in `choices`.
            types = method.types | ({"replace": bool, "include": tuple} if "choices" in method.types else {})
            error.message, error.hint = with_keywords(error.message, types), with_keywords(error.hint, types)
            error.args = (error.message,)
            error.__notes__ = [with_keywords(note, types) for note in getattr(error, "__notes__", ())]
            raise


def with_keywords(text: str, types: dict[str, Any]) -> str:
    """Replace each option in a text that stands for one of the parameters in `types`."""

    def replace(match: re.Match[str]) -> str:
        name = match["name"] or ""
        for keyword in (name.replace("-", "_"), _KEYWORDS.get(name)):
            if keyword in types:
                return f"`{keyword}=True`" if types[keyword] in (bool, bool | None) else f"`{keyword}=`"
        return match[0]

    return _OPTION.sub(replace, text)
