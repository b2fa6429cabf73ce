"""Senders that can be given only a URL. The requests have the shape of each sender's, with made-up values."""

import hmac
import json
import subprocess
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from mainstem import Client
from servers import cli, freeze, leaders

BODY = '{"ref": "v1.0", "sender": "Zoë"}\n'.encode()


def sign(data):
    return hmac.new(b"secret", data, "sha256").hexdigest()


def test_worker_verifies_the_signatures(own_server, tmp_path, monkeypatch):
    address, admin, forge = own_server.address, tmp_path / "admin.key", tmp_path / "forge.key"
    cli(address, "user", "create", "root", "--role", "admin", "--key-out", admin)
    monkeypatch.setenv("MAINSTEM_KEY_FILE", str(admin))
    for line in (
        "stream create hooks",
        "consumer create hooks w",
        f"user create forge --publish hooks --key-out {forge}",
    ):
        cli(address, *line.split())
    cli(address, "access", "close", "--yes")
    # This client sends its password only after a challenge.
    passwords = urllib.request.HTTPPasswordMgrWithDefaultRealm()
    passwords.add_password(None, f"http://{address}", "forge", forge.read_text().strip())
    opener = urllib.request.build_opener(urllib.request.HTTPBasicAuthHandler(passwords))

    def post(query, headers):
        headers = {"Content-Type": "application/json", **headers}
        opener.open(urllib.request.Request(f"http://{address}/v1/pub/hooks.a?{query}", BODY, headers)).close()

    github = {"X-GitHub-Event": "create", "X-GitHub-Delivery": "72d3", "X-Hub-Signature-256": f"sha256={sign(BODY)}"}
    for _ in range(2):
        post("keep_header=X-GitHub-Event,X-Hub-Signature-256&id_header=X-GitHub-Delivery", github)
    for query in ("keep_header=Authorization", "id_header=X-Missing"):
        with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
            post(query, github)
        refusal.value.close()
    post("keep_header=Stripe-Signature", {"Stripe-Signature": f"t=1798000000,v1={sign(b'1798000000.' + BODY)}"})
    event = {"ce-specversion": "1.0", "ce-type": "tag.made", "ce-source": "/forge", "ce-id": "1"}
    post("id_header=ce-source,ce-id", event)

    with Client(address, key=admin.read_text().strip()) as client, client.consumer("hooks", "w") as consumer:
        first, second, third = (consumer.next(60) for _ in range(3))
    assert first.headers.keys() == ["X-GitHub-Event", "X-Hub-Signature-256"]
    assert first.headers["X-Hub-Signature-256"].decode() == f"sha256={sign(first.payload)}"
    fields = dict(field.split(b"=") for field in second.headers["Stripe-Signature"].split(b","))
    assert fields[b"v1"].decode() == sign(fields[b"t"] + b"." + second.payload)
    assert {name: value.decode() for name, value in third.headers.items()} == event | {
        "content-type": "application/json"
    }


def test_node_retries_a_publish_with_an_id_across_a_leader_change(cluster):
    cli(cluster[0].address, "stream", "create", "hooks", "--replicas", "3")
    [host] = leaders(cluster[0].address, "hooks")
    leader, other = cluster[host - 1], cluster[host % 3]

    def post(number):
        request = urllib.request.Request(
            f"http://{other.address}/v1/pub/hooks.a", BODY, {"Idempotency-Key": str(number)}
        )
        with urllib.request.urlopen(request) as response:
            return json.load(response)["sequence"]

    post(0)
    freeze(leader.process)
    with ThreadPoolExecutor() as pool:
        sequences = pool.map(post, range(1, 5))
        time.sleep(0.2)
        leader.process.kill()
        assert sorted(sequences) == [2, 3, 4, 5]


def test_curl_receives_an_early_error_over_http2(server):
    command = ["curl", "-sS", "--http2-prior-knowledge", "-u", "a:mst_wrong", "--data-binary", "@-"]
    output = subprocess.check_output([*command, f"http://{server.address}/v1/pub/a"], input=bytes(8 << 20), timeout=60)
    assert json.loads(output)["code"] == "unauthenticated"


def test_sender_checks_and_extends_the_url(server, client, stream):
    client.create_stream(stream)
    url = f"http://{server.address}/v1/pub/{stream}?keep_query=uuid"
    urllib.request.urlopen(urllib.request.Request(url, method="HEAD")).close()
    urllib.request.urlopen(f"{url}&uuid=c12b", BODY).close()
    with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
        urllib.request.urlopen(f"{url}&uid=c12b", BODY)
    refusal.value.close()
    assert [message.headers["uuid"] for message in client.read(stream)] == [b"c12b"]
