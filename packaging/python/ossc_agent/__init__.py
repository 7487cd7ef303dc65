"""Downloads models from object stores and hubs with the program ossc-agent. See https://github.com/ossc/ossc.

    folder = ossc_agent.download("s3://my-bucket/qwen3")

    load = ossc_agent.start("s3://my-bucket/qwen3")
    import transformers
    model = transformers.AutoModelForCausalLM.from_pretrained(load.wait())
"""

from ._errors import (
    Cancelled,
    Error,
    IncompleteError,
    RefusedError,
    SettingsError,
    StorageError,
    UnreachableError,
)
from ._load import Load, download, start
from ._program import find_program
from ._progress import Progress
from ._reservations import release

__all__ = [
    "Cancelled",
    "Error",
    "IncompleteError",
    "Load",
    "Progress",
    "RefusedError",
    "SettingsError",
    "StorageError",
    "UnreachableError",
    "download",
    "find_program",
    "release",
    "start",
]
