"""The results of the library's methods, one module per subject. They are also the output of `--json`.

Times are RFC 3339 strings. Sizes are in bytes, and rates in bytes per second. The trackers use some of these types in their
responses, so a change to one can change the HTTP API.
"""

from .common import *
from .devices import *
from .files import *
from .groups import *
from .links import *
from .replicas import *
from .sync import *
from .transfers import *
