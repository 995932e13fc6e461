"""The results of the library's methods, one module per subject. They are also the output of `--json`.

Times are RFC 3339 strings. Sizes are in bytes, and rates in bytes per second. The trackers' HTTP API also returns some of
these types, such as `CopyCount`, `Device` and `Rollout`, so changing them changes that API too.
"""

from .common import *
from .devices import *
from .files import *
from .groups import *
from .links import *
from .replicas import *
from .sync import *
from .transfers import *
