"""Runs the Kubernetes tests in new network, mount and PID namespaces. Arguments are passed to pytest.

The tests therefore cannot reach any other cluster, and all their processes exit with them.
"""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "mainstem"
    os.environ["PATH"] += f":{cache}/helm/bin:{cache}/kubernetes/bin:/usr/sbin:/sbin"
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    if os.geteuid() != 0:
        unshare.append("--map-root-user")
    pytest = [sys.executable, "-B", "-m", "pytest", "-p", "no:cacheprovider", "-xv", str(Path(__file__).parent)]
    os.execvp("unshare", [*unshare, *pytest, *sys.argv[1:]])
