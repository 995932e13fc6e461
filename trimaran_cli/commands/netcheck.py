from __future__ import annotations

from trimaran.errors import Exit
from trimaran.hints import command_line
from trimaran.reports import NetworkCheck, NetworkPath
from trimaran_cli.commands.common.clusters import note_other_clusters
from trimaran_cli.common_options import DEFAULTS, CommonOptions


def netcheck(peer: str = "", /, *, common: CommonOptions = DEFAULTS) -> int:
    """Find out why a connection to the trackers or to a peer fails.

    For each tracker, it tests the proxy, the name, TCP, TLS, the clock and the certificate, and whether others can
    download from this device through the relay. For a peer, it downloads test data on each path: direct, reversed,
    punched and relayed. One working path is enough.

    The exit code is 6 if no tracker is reachable, or none of the peer's devices.

    For example:

        trimaran netcheck
        trimaran netcheck ben
        trimaran netcheck --trackers tracker.example:7000

    Args:
        peer: A user, whose devices are tested, or the start of a peer id.
    """
    checks = common.client.netcheck(peer)
    lines = [line for check in checks for line in _lines(check)]
    lines += [f"{problem.cause} {problem.remedy}" for check in checks for problem in check.problems]
    common.output.result(checks, lines)
    note_other_clusters(common)
    reached_kinds = {check.kind for check in checks if check.is_reachable}
    return 0 if reached_kinds == {check.kind for check in checks} else Exit.CLUSTER_UNAVAILABLE


def _lines(check: NetworkCheck) -> list[str]:
    lines = [
        f"{check.kind.capitalize()} {check.target}: {'reachable' if check.is_reachable else 'not reachable'}"
    ]
    for step in check.steps:
        lines.append(f"  {'ok' if step.is_ok else 'failed':<8}{step.name:<13}{step.detail}".rstrip())
    lines += [f"  {step.hint}" for step in check.steps if step.hint]
    if check.kind == "peer" and not check.is_reachable:
        lines.append(
            f"  If that device is running, `{command_line('netcheck')}` on it shows why it cannot serve."
        )
    if {step.name for step in check.steps if step.is_ok} == {NetworkPath.RELAYED}:
        lines.append(
            "  Transfers work, but pass through a tracker. An open port on either device may avoid that: "
            f"{command_line('start', map_port=True)}"
        )
    return lines
