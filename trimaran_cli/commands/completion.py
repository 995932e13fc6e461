"""Completion in shells. Cyclopts writes the scripts for commands and options; ours add groups and shared files."""

from __future__ import annotations

import signal
from typing import Annotated, Literal

from cyclopts import App, Parameter
from cyclopts.completion.detect import ShellDetectionError, detect_shell

from trimaran.connection import has_background_peer
from trimaran.errors import usage_error
from trimaran_cli.client import CommandClient
from trimaran_cli.common_options import DEFAULTS, CommonOptions

Shell = Annotated[
    Literal["bash", "zsh", "fish"] | None, Parameter(help="The shell; else the one that runs this command.")
]
Program = Annotated[App, Parameter(parse=False)]
NAMES_SECONDS_MAX = 5  # for which a press of Tab may wait
NAMES_MAX = 1000
# The commands whose first argument is GROUP/NAME. For all others that take a name, it is a group.
_TAKE_SHARE = [
    "get",
    "cat",
    "log",
    "diff",
    "restore",
    "mv",
    "unshare",
    "rm",
    "rollout",
    "verify",
    "transfer",
    "link",
]
# Matches "COMMAND POSITION PREVIOUS-WORD" where a name may follow. Elsewhere a Tab starts no process.
_PLACES = (
    "^(get|cat|ls|log|diff|restore|mv|unshare|rm|rollout|verify) 2 "
    "|^(group|member|invite|key|link|replica|sync|transfer) 3 | (-g|--group)$"
)
# They ask `names` first. Without `-o default`, bash offers no files where cyclopts has nothing.
_LAST_LINES = {
    "bash": r"""
_trimaran_with_names() {
  local typed=${COMP_WORDS[COMP_CWORD]//\\/} places='PLACES' name
  COMPREPLY=()
  if [[ $typed != -* && "${COMP_WORDS[1]} $COMP_CWORD ${COMP_WORDS[COMP_CWORD-1]}" =~ $places ]]; then
    while IFS= read -r name; do
      printf -v name %q "$name"
      COMPREPLY+=("$name")
    done < <(trimaran --complete-names -- "${COMP_WORDS[1]}" "$typed" 2>/dev/null)
    [[ $COMPREPLY == */ ]] && compopt -o nospace 2>/dev/null
  fi
  [[ $COMPREPLY ]] || _trimaran "$@"
}
complete -o default -F _trimaran_with_names trimaran
""",
    "zsh": r"""
_trimaran_with_names() {
  local places='PLACES'
  local -a names
  if [[ $PREFIX != -* && "$words[2] $((CURRENT - 1)) $words[CURRENT-1]" =~ $places ]]; then
    names=(${(f)"$(trimaran --complete-names -- "$words[2]" "${(Q)PREFIX}" 2>/dev/null)"})
  fi
  (( $#names )) || { _cyclopts_trimaran "$@"; return }
  compadd -S '' -- ${(M)names:#*/}
  compadd -- ${names:#*/}
  return 0
}
compdef _trimaran_with_names trimaran
if [[ $funcstack[1] == _cyclopts_trimaran ]]; then _trimaran_with_names "$@"; fi  # the first Tab has loaded this file
""",
    "fish": r"""
function __trimaran_names
    set -l words (commandline -opc)
    string match -qr -- 'PLACES' "$words[2] "(count $words)" $words[-1]"
    and trimaran --complete-names -- $words[2] (commandline -ct | string unescape | string collect) 2>/dev/null
end
complete -c trimaran -a '(__trimaran_names)'
complete -c trimaran -n '__fish_seen_subcommand_from share get' -s g -l group -r -a '(__trimaran_names)'
""",
}


def install_completion(*, shell: Shell = None, program: Program) -> None:
    """Let each new shell complete commands and options."""
    path = program.install_completion(shell=(chosen := shell or _present_shell()))
    path.write_text(path.read_text() + _last_lines(chosen))
    if chosen == "zsh":
        print("Your .zshrc must also have this line, after the new one: autoload -U compinit && compinit")
    print(f"New shells complete commands and options. The script is {path}")


def names(command: str, typed: str = "", /, *, common: CommonOptions = DEFAULTS) -> None:
    """Print the groups or shared files that begin with `typed`. The scripts call it. It asks only a peer that runs."""
    signal.alarm(NAMES_SECONDS_MAX)  # ends this process
    if not has_background_peer(common.home_folder):
        return
    group, slash, _ = typed.partition("/")
    with CommandClient(common) as client:
        if slash:
            found = [f"{group}/{each.name}" for each in client.ls(group)]
        else:
            ending = "/" if command in _TAKE_SHARE else ""
            found = [each.name + ending for each in client.groups.list(own=True) if each.role]
    # Other members chose these names. None may become an option, or a second line.
    fitting = [each for each in found if each.startswith(typed) and each.isprintable() and each[0] != "-"]
    for name in fitting[:NAMES_MAX]:
        print(name)


def _last_lines(shell: str) -> str:
    return _LAST_LINES.get(shell, "").replace("PLACES", _PLACES)


def _present_shell() -> Literal["bash", "zsh", "fish", "powershell"]:
    try:
        return detect_shell()
    except ShellDetectionError:
        raise usage_error("The shell is not known.", "Name it: bash, zsh or fish.") from None
