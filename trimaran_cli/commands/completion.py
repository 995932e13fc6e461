"""Shell completion.

Cyclopts generates the scripts for commands and options, and this module adds groups, shares and tags.

On Tab, the scripts run the hidden command `trimaran --complete-names`, which calls `names`. `PLACES` in the
scripts is replaced with `_NAME_POSITIONS`.
"""

from __future__ import annotations

import os
import threading
from typing import Annotated, Literal

from cyclopts import App, Parameter
from cyclopts.completion.detect import ShellDetectionError, detect_shell

from trimaran.daemon.lifecycle import has_daemon
from trimaran.errors import usage_error
from trimaran_cli.client import release_daemons
from trimaran_cli.common_options import DEFAULTS, CommonOptions

Program = Annotated[App, Parameter(parse=False)]
NAMES_SECONDS_MAX = 5  # The longest time for which a press of Tab may block.
NAMES_MAX = 1000
# The commands whose first argument is GROUP/NAME. Other commands take a group.
_TAKE_SHARE = [
    "get",
    "cat",
    "log",
    "diff",
    "tag",
    "restore",
    "mv",
    "unshare",
    "rm",
    "rollout",
    "verify",
    "transfer",
    "link",
    "cache",
]
# Matches "COMMAND POSITION PREVIOUS-WORD" wherever a name may follow. Elsewhere, Tab starts no process.
_NAME_POSITIONS = (
    "^(get|cat|ls|log|diff|tag|restore|mv|unshare|rm|rollout|verify) 2 "
    "|^(diff|cache|group|member|invite|key|link|replica|sync|transfer) 3 | (-g|--group)$"
)
# These wrappers are appended to the generated scripts, and try `names` first. Bash needs `-o default` to fall back to
# file names.
_SCRIPT_SUFFIXES = {
    "bash": r"""
_trimaran_with_names() {
  local typed=${COMP_WORDS[COMP_CWORD]//\\/} places='PLACES' name
  COMPREPLY=()
  if [[ $typed != -* && "${COMP_WORDS[1]} $COMP_CWORD ${COMP_WORDS[COMP_CWORD-1]}" =~ $places ]]; then
    while IFS= read -r name; do
      printf -v name %q "$name"
      COMPREPLY+=("$name")
    done < <(trimaran --complete-names -- "${COMP_WORDS[1]}" "${COMP_WORDS[COMP_CWORD-1]}" "$typed" 2>/dev/null)
    [[ $COMPREPLY == */ ]] && compopt -o nospace 2>/dev/null
  fi
  [[ $COMPREPLY ]] || _trimaran "$@"
}
shopt -u hostcomplete  # Otherwise "@" ends a word.
complete -o default -F _trimaran_with_names trimaran
""",
    "zsh": r"""
_trimaran_with_names() {
  local places='PLACES'
  local -a names
  if [[ $PREFIX != -* && "$words[2] $((CURRENT - 1)) $words[CURRENT-1]" =~ $places ]]; then
    names=(${(f)"$(trimaran --complete-names -- "$words[2]" "$words[CURRENT-1]" "${(Q)PREFIX}" 2>/dev/null)"})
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
    and trimaran --complete-names -- $words[2] $words[-1] (commandline -ct | string unescape | string collect) 2>/dev/null
end
complete -c trimaran -a '(__trimaran_names)'
complete -c trimaran -n '__fish_seen_subcommand_from share get' -s g -l group -r -a '(__trimaran_names)'
""",
}


def install_completion(*, shell: Literal["bash", "zsh", "fish"] | None = None, program: Program) -> None:
    """Install shell completion for commands, options, groups, shares and tags.

    Args:
        shell: The shell. Defaults to the current one.
    """
    chosen = shell or _current_shell()
    path = program.install_completion(shell=chosen)
    path.write_text(path.read_text() + _SCRIPT_SUFFIXES.get(chosen, "").replace("PLACES", _NAME_POSITIONS))
    if chosen == "zsh":
        print("Your .zshrc must also have this line, after the new one: autoload -U compinit && compinit")
    print(f"New shells complete commands and options. The script is {path}")


def names(command: str, previous: str, typed: str = "", /, *, common: CommonOptions = DEFAULTS) -> None:
    """Print the groups, shares or tags that start with `typed`, for the completion scripts. Never starts a daemon.

    `previous` is the word before `typed`.
    """
    deadline = threading.Timer(NAMES_SECONDS_MAX, os._exit, [1])
    deadline.daemon = True
    deadline.start()
    if not has_daemon(common.home_folder):
        return
    group, slash, _ = typed.partition("/")
    client = common.client
    if slash:
        shares = client.files.shares(group)
        found = [f"{group}/{share.name}" for share in shares]
        if "@" in typed:
            found += [f"{group}/{share.name}@{tag}" for share in shares for tag in share.tags]
    else:
        ending = "/" if command in _TAKE_SHARE and previous not in ("-g", "--group") else ""
        found = [own_group.name + ending for own_group in client.groups.list(own=True) if own_group.role]
    # Other members chose these names, so skip any that could be read as an option or span several lines.
    matches = [name for name in found if name.startswith(typed) and name.isprintable() and name[0] != "-"]
    for name in matches[:NAMES_MAX]:
        print(name)
    release_daemons()


def _current_shell() -> Literal["bash", "zsh", "fish", "powershell"]:
    try:
        return detect_shell()
    except ShellDetectionError:
        raise usage_error("The shell is not known.", "Name it: bash, zsh or fish.") from None
