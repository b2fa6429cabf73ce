"""Fixtures that several test files share."""

import subprocess

import pytest

from regions import admin, link, region
from servers import program, until


@pytest.fixture
def regions(tmp_path):
    """Two closed regions that share names and users over TLS. `us` protects the streams of `eu`."""
    subprocess.check_output([program(), "certs", "--clusters", "eu,us,ap", "--out", str(tmp_path)])
    with region(tmp_path, "eu") as eu, region(tmp_path, "us") as us:
        link(eu, us)
        admin(eu, "stream create orders")
        admin(eu, "kv create state --history 20")
        grants = "--publish orders --consume orders --publish KV_state --read KV_state"
        admin(eu, f"user create guest --read KV_state --key-out {tmp_path}/guest.key")
        admin(eu, f"user create shop {grants} --key-out {tmp_path}/shop.key")
        admin(us, "region protect --from eu */*")
        info = [program(), "-s", us.address, "--key-file", f"{tmp_path}/shop.key", "stream", "info", "orders"]
        until(lambda: subprocess.run(info, check=False, timeout=60).returncode == 0)
        yield eu, us
