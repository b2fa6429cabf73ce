"""Checks the public protocol with the rules in proto/buf.yaml."""

import os
import subprocess
from pathlib import Path

from support import ROOT, require


def test_protocol_passes_buf_lint():
    require("buf")
    downloads = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "mainstem/buf/bin")
    environment = {**os.environ, "PATH": f"{downloads}:{os.environ['PATH']}"}
    subprocess.run(["buf", "lint"], cwd=ROOT / "proto", env=environment, check=True)
