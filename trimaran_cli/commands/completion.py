"""Completion of commands and options in shells. Cyclopts writes the scripts."""

from __future__ import annotations

from typing import Annotated, Literal

from cyclopts import App, Parameter
from cyclopts.completion.detect import ShellDetectionError, detect_shell

from trimaran.errors import usage_error

Shell = Annotated[
    Literal["bash", "zsh", "fish"] | None, Parameter(help="The shell; else the one that runs this command.")
]
Program = Annotated[App, Parameter(parse=False)]
# Without them, bash offers no files where cyclopts has nothing, and `source` does nothing in zsh.
_LAST_LINES = {
    "bash": "\ncomplete -o default -F _trimaran trimaran\n",
    "zsh": "\ncompdef _cyclopts_trimaran trimaran",
}


def completion(shell: Shell = None, /, *, program: Program) -> None:
    """Print a script with which a shell completes commands and options.

    To try it in bash: `source <(trimaran completion bash)`. To keep it for your shell: `trimaran --install-completion`
    """
    chosen = shell or _present_shell()
    print(program.generate_completion(shell=chosen), _LAST_LINES.get(chosen, ""))


def install_completion(*, shell: Shell = None, program: Program) -> None:
    """Let each new shell complete commands and options."""
    path = program.install_completion(shell=(chosen := shell or _present_shell()))
    if chosen == "bash":
        path.write_text(path.read_text() + _LAST_LINES[chosen])
    if chosen == "zsh":
        print("Your .zshrc must also have this line, after the new one: autoload -U compinit && compinit")
    print(f"New shells complete commands and options. The script is {path}")


def _present_shell() -> Literal["bash", "zsh", "fish", "powershell"]:
    try:
        return detect_shell()
    except ShellDetectionError:
        raise usage_error("The shell is not known.", "Name it: bash, zsh or fish.") from None
