"""The results of the library's methods, one module per subject. They are also the output of `--json`.

Times are RFC 3339 strings. Sizes are in bytes, and rates in bytes per second. Some types have the same fields as a response
of the trackers. They are declared separately, so that neither the library nor the state machine depends on the other.
"""

from .common import *
from .devices import *
from .files import *
from .groups import *
from .links import *
from .replicas import *
from .sync import *
from .transfers import *
