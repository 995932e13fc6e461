"""The schema of the tracker's HTTP API: operations, request bodies and responses, one module per resource.

An `Operation` declares a request's parameters and response type, and its `@Route` declares the method, path
and access rules. The server, the client and the OpenAPI document are all driven by these declarations.
Commands that go to the Raft log unchanged are declared in `state_machine.commands` instead.

Field names are part of the API, and docstrings appear in the API reference. Fields named `..._at_ms` are
milliseconds since the Unix epoch. Fields named `..._at` are RFC 3339 timestamps.
"""

from state_machine.schema.fields import *
from state_machine.schema.operations import ApiResponse as ApiResponse
from state_machine.schema.operations import Done as Done
from state_machine.schema.operations import Page as Page
from state_machine.schema.views import *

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
