"""Parity repairs a page that the disk cannot read, and a damaged token."""

import re
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

from servers import cli, cluster, until  # noqa: F401
from test_tier_life import payloads, run, running


def unprotected_bytes(node):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{node.monitor}/metrics", timeout=10) as response:
        found = re.search(r'^mainstem_storage_unprotected_bytes\{area="log"\} (\S+)', response.read().decode(), re.M)
    return found and float(found[1])


@pytest.mark.skipif(sys.platform != "linux", reason="the fault needs LD_PRELOAD")
def test_an_unreadable_page_of_the_log_is_repaired(tmp_path, monkeypatch):
    library, sector = tmp_path / "bad_sector.so", tmp_path / "sector"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("bad_sector.c")], check=True)
    with running(tmp_path / "node") as node:
        run(node, "stream create s")
        run(node, "pub s --batch-bytes 1KiB", "\n".join(values := payloads(100, 200)))
        parity = node.folder / "data/parity"
        # The gauge is that of the last update, which may precede the messages.
        published = time.time()
        run(node, "stream create later")
        until(lambda: any(path.stat().st_mtime > published for path in parity.rglob("*.log")))
        until(lambda: unprotected_bytes(node) == 0)
        node.kill()
        sector.symlink_to(max((node.folder / "data/log").glob("*.log")))
        monkeypatch.setenv("BAD_SECTOR", str(sector))
        monkeypatch.setenv("LD_PRELOAD", str(library))
        node.start()
        assert not sector.is_symlink()
        assert run(node, "sub s --raw").split() == values


def test_a_flipped_bit_in_the_generated_token_is_repaired(cluster):  # noqa: F811
    node = cluster[0]
    token = node.folder / "data/token"
    until((node.folder / "data/parity/token").exists)
    node.kill()
    original = token.read_bytes()
    token.write_bytes(bytes([original[0] ^ 1]) + original[1:])
    node.start()
    assert token.read_bytes() == original
    cli(node.address, "stream", "create", "s")
