"""Keeps new user names from imitating others (RFC 8265, and UTS 39 sections 4 and 5.2).

These checks depend on the Unicode version, so they run in the service. The state machine only compares the resulting
*skeletons*: strings that are equal for names that look alike.
"""

from __future__ import annotations

import functools
import unicodedata
from typing import Final

import precis_i18n
from confusable_homoglyphs import categories, utils

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from state_machine import limits
from state_machine.schema.names import name_error

_PROFILE: Final = precis_i18n.get_profile("UsernameCasePreserved")
# The combinations of scripts that the level "highly restrictive" allows.
_COMPATIBLE_SCRIPTS: Final = (
    {"LATIN", "HAN", "HIRAGANA", "KATAKANA"},
    {"LATIN", "HAN", "BOPOMOFO"},
    {"LATIN", "HAN", "HANGUL"},
)
# Some scripts need these joiners, and RFC 8265 allows them there, but they can be invisible.
_JOINERS: Final = "\u200c\u200d"


def checked_skeletons(user: str) -> tuple[str, ...]:
    """Return the skeletons that a new user name reserves. Raises `ProblemError` if the name is deceptive in itself."""
    if len(user) > limits.USER_NAME_CHARS_MAX or name_error(user, "user name"):
        return ()  # The state machine rejects the name, with a more specific message.
    for word in user.split(" "):
        if fault := _word_fault(word):
            raise ProblemError(
                kinds.INVALID,
                f"The user name {user!a} {fault}.",
                field="user",
                hint="Use letters of one alphabet, digits, plain punctuation and single spaces.",
                reason="user_name_deceptive",
            )
    # Case is compared separately. Otherwise "Ian" would match "lan", and through it "Lan". No name contains "/".
    return _skeleton(user), f"/{user.casefold()}"


def _word_fault(word: str) -> str | None:
    try:
        is_allowed = _PROFILE.enforce(word) == word
    except UnicodeEncodeError:
        is_allowed = False
    if not is_allowed:
        return "contains a symbol, an invisible character or an unusual form of a letter"
    scripts = categories.unique_aliases(word) - {"COMMON", "INHERITED"}
    if len(scripts) > 1 and not any(scripts <= allowed for allowed in _COMPATIBLE_SCRIPTS):
        return f"mixes {' and '.join(sorted(script.title() for script in scripts))} letters in one word"
    return None


def _skeleton(name: str) -> str:
    characters: list[str] = []
    hidden_marks: set[str] = set()  # The marks that the current letter would not show (UTS 39, section 5.4).
    # Some prototypes contain a confusable character themselves, such as the stroke in the prototype of "ø".
    for character in _to_prototypes(_to_prototypes(name)):
        if character in hidden_marks:
            continue
        if unicodedata.category(character) == "Mn":
            hidden_marks.add(character)
        else:
            hidden_marks = {"\N{COMBINING DOT ABOVE}"} if character in "ijl" else set()
        characters.append(character)
    return "".join(characters)


def _to_prototypes(name: str) -> str:
    return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name).translate(_prototypes()))


@functools.cache
def _prototypes() -> dict[int, str]:
    """Return the translation table from each confusable character to the prototype of its class.

    The library lists every pair in both directions, and surrounds right-to-left characters with U+200E. A prototype is
    the side that has several partners or several characters. In a lone pair, either side will do.
    """
    partners = utils.load("confusables.json")
    table = dict.fromkeys(map(ord, _JOINERS), "")
    for key, (first, *others) in partners.items():
        character, partner = key.strip("\u200e"), first["c"].strip("\u200e")
        is_prototype = len(partners[first["c"]]) > 1 or len(partner) > 1 or partner < character
        if len(character) == 1 and not others and is_prototype:
            table[ord(character)] = partner
    return table | {ord("\N{LATIN SMALL LETTER DOTLESS J}"): "j"}
