"""The health of the trackers in words: what works now, and what another failure would do.

`trimaran status` and the page show it.
"""

from __future__ import annotations

from collections.abc import Mapping

from trimaran.hints import command_line

INVITE = command_line("invite", tracker=True)
FORMER_CA = "its certificate is from a former CA, so users refuse it"  # why a node is not ready


def health_in_words(answers: Mapping[str, bool], *, may_invite: bool = True) -> str:
    """Describe a cluster. `answers` says for each tracker, by its id, whether it answers.

    Only a reader who `may_invite` a tracker is told to.
    """
    count, answering = len(answers), sum(answers.values())
    may_fail = answering - (count // 2 + 1)  # before the majority is lost
    silent = " and ".join(tracker for tracker, is_there in answers.items() if not is_there)
    adding = f"To add one: {INVITE}" if may_invite else "The owner of a tracker can add one."
    if count == 1:
        return f"The only tracker answers. While it is off, nothing can be changed; of three, one may be off. {adding}"
    state = f"{silent} {'does' if count - answering == 1 else 'do'} not answer. " if silent else ""
    if may_fail < 0:
        return (
            f"{state}Sharing and joining wait until {-may_fail} more of the {count} trackers can be reached. "
            "Their computers may only be off or asleep, and all goes on by itself when they are back. "
            f"If they can never come back, see: {command_line('cluster status')}"
        )
    if count == 2:
        return (
            "Both trackers answer. Two are worse than one: when either is off, nothing can be changed. "
            f"Of three, one may be off. {adding}"
        )
    state = state or f"All {count} trackers answer. "
    return state + (
        "Everything works, but no other tracker may fail now."
        if may_fail == 0
        else f"Any {'one' if may_fail == 1 else may_fail} of them may fail."
    )
