"""Checks the certificates that `mainstem deploy` signs with a company's CA, using OpenSSL's strict mode."""

import subprocess

CREATE_CA = """
mkdir shop
ca='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext keyUsage=critical,keyCertSign'
openssl req -x509 $ca -days 900 -subj /CN=Root -keyout root.key -out root.pem
openssl req -x509 $ca -days 20 -subj '/DC=com/DC=example/CN=Corp CA' -keyout shop/ca-key.pem -out issuing.pem \
    -CA root.pem -CAkey root.key -addext 'nameConstraints=critical,permitted;DNS:example.com'
cat issuing.pem root.pem >shop/ca.pem
date -u -d '20 days' +%F >expiry
"""


def test_chain_is_complete_and_verified(program, tmp_path):
    def run(script):
        env = {"HOME": str(tmp_path), "PATH": "/usr/bin:/bin"}
        return subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=env, capture_output=True, text=True)

    def deploy(host):
        (tmp_path / "shop.toml").write_text(f"[regions.eu]\nnodes = [{{ host = '{host}', name = 'n1' }}]\n")
        return run(f"{program} deploy shop.toml")

    created = run(CREATE_CA)
    assert created.returncode == 0, created.stderr
    deployed = deploy("n1.example.com")
    assert f"again, before {(tmp_path / 'expiry').read_text().strip()}" in deployed.stdout, deployed.stderr
    node = "shop/nodes/n1/node.pem"
    verified = run(f"openssl verify -x509_strict -purpose sslserver -CAfile root.pem -untrusted {node} {node}")
    assert verified.returncode == 0, verified.stderr
    assert "unchanged" in deploy("n1.example.com").stdout
    rejected = deploy("n1.example.org")
    assert rejected.returncode == 2 and "clients would reject" in rejected.stderr
