"""The operations of the tracker's HTTP API that have a handler, and the types of all responses. One module per subject.

Operations that are written to the log as they are belong to `state_machine.commands`. `state_machine.operations` explains
how both are declared.

Field names are part of the API. Fields named `..._at_ms` are milliseconds since the Unix epoch. The other times are text
in the form of RFC 3339.
"""

from state_machine.fields import *
from state_machine.operations import Answer as Answer
from state_machine.operations import Done as Done
from state_machine.operations import Page as Page
from state_machine.views import *

from .files import *
from .groups import *
from .invites import *
from .nodes import *
from .operators import *
from .peers import *
from .problem import *
from .replicas import *
from .tokens import *
from .users import *
from .watch import *
