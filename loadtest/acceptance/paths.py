"""Where the repository and the programs under test are. HAYLOFT_BIN names another directory of programs."""

import os
import pathlib

ROOT = pathlib.Path(__file__).resolve().parents[2]
BIN = pathlib.Path(os.environ.get("HAYLOFT_BIN", ROOT / "target" / "debug"))
