"""A recovery of the writer's cluster, while another region has a mirror."""

import contextlib
import json
import subprocess

import pytest

from deployment import GAP, eventually
from mainstem import Message
from servers import cli, program, split_first_shard


@contextlib.contextmanager
def missed_by_survivor(region):
    """Stops the first node. Afterwards, it is the only one that is not lost."""
    survivor, *lost = region.nodes
    survivor.stop()
    region.nodes = lost
    yield
    region.kill()
    region.nodes = [survivor]
    region.start()


def backlogs(region, consumer):
    """Returns the backlog in each shard of the stream `s`, or None where the consumer is missing."""
    info = region.run(f"consumer info s {consumer} --json --cluster {region.name}", succeeds=None)
    return [shard["backlog"] for shard in json.loads(info)["shards"]] if info.startswith("{") else []


def backlog(region, consumer):
    return sum(filter(None, backlogs(region, consumer)))


@pytest.fixture
def outage(deployment):
    """Two of three nodes of `eu` are lost. The survivor has missed a message that the mirror in `us` has."""
    eu, us = deployment.add("eu", nodes=3), deployment.add("us")
    us.protect(eu)
    for name in ("orders", "quiet"):
        eu.client.create_stream(name, replicas=3)
        eu.client.publish(name, "kept")
        eventually(lambda name=name: eu.payloads(name) == us.payloads(name) == ["kept"])
    with missed_by_survivor(eu):
        eu.run("pub orders missed")
        eventually(lambda: us.payloads("orders") == ["kept", "missed"])
    return eu, us


def test_a_mirror_keeps_the_lost_messages_apart(deployment, outage):
    eu, us = outage
    recover = "cluster recover --lost eu2,eu3 --yes"
    deployment.cut(eu, us)
    assert "cannot check whether cluster us has later messages" in eu.run(recover, succeeds=False)
    deployment.heal(eu, us)
    eventually(lambda: "cluster us up to 2" in eu.run("cluster recover --lost eu2,eu3 --dry-run"))
    assert "cluster us has later messages of orders; " in eu.run(recover, succeeds=False)
    eu.run(f"{recover} --ignore-copies")
    for name in ("orders", "quiet"):
        assert eu.client.publish(name, "new").sequence == GAP + 2
    eventually(lambda: us.payloads("quiet") == ["kept", "new"])
    eventually(lambda: "mirror rejoin" in us.run("mirror status orders", succeeds=None))
    assert us.payloads("orders") == ["kept", "missed"]

    us.run("mirror rejoin orders --yes")
    eventually(lambda: us.payloads("orders") == ["kept", "new"])
    [quarantined] = set(us.stream_names()) - {"orders", "quiet"}
    assert us.payloads(quarantined) == ["kept", "missed"]


def test_a_promoted_mirror_outranks_the_recovered_writer(outage):
    eu, us = outage
    us.fail_over(eu)
    us.client.publish("orders", "promoted")
    eu.run("cluster recover --lost eu2,eu3 --yes")
    eu.wait_for_takeover("orders")
    us.client.publish("orders", "later")
    assert us.payloads("orders") == ["kept", "missed", "promoted", "later"]


def test_a_revocation_that_the_survivor_missed_stays_in_force(deployment, tmp_path):
    subprocess.check_output([program(), "certs", "--clusters", "eu,us", "--out", tmp_path])
    tls = "--gateway-ca {0}/ca.pem --gateway-cert {0}/{1}.pem --gateway-key {0}/{1}-key.pem"
    eu = deployment.add("eu", *tls.format(tmp_path, "eu").split(), nodes=3)
    us = deployment.add("us", *tls.format(tmp_path, "us").split())
    us.protect(eu)
    eu.client.create_stream("orders", replicas=3)
    us.wait_for_mirror("orders")
    for here, there in ((eu, us), (us, eu)):
        key_file = tmp_path / f"{here.name}-admin.key"
        here.run(f"user create admin --role admin --key-out {key_file}")
        here.key_file = key_file
        here.run("access close --yes")
        here.run(f"gateway add {there.name} --share users")
    eu.run(f"user create app --read orders --key-out {tmp_path}/app.key")
    key = (tmp_path / "app.key").read_text().strip()

    def status(region):
        return region.http("GET", "/v1/streams/orders/messages?consistency=local", Authorization=f"Bearer {key}")[0]

    eventually(lambda: status(us) == 200)
    with missed_by_survivor(eu):
        eu.run(f"key revoke {key[4:10]}", succeeds=None)
        eventually(lambda: status(us) == 401)
    eu.run("cluster recover --lost eu2,eu3 --yes")
    eventually(lambda: status(eu) == status(us) == 401)


def test_a_promoted_mirror_has_the_higher_tokens_even_if_the_survivor_missed_its_gateway(deployment):
    eu = deployment.add("eu", nodes=3)
    eu.client.create_bucket("locks", replicas=3)
    cli(eu.nodes[0].address, "sub", "KV_locks", "--no-learn")
    with missed_by_survivor(eu):
        us = deployment.add("us")
        us.protect(eu)
        us.wait_for_mirror("KV_locks")
    eu.run("cluster recover --lost eu2,eu3 --yes")
    with eu.client.bucket("locks").lock("job") as lock:
        recovered = lock.token
    us.run("mirror promote KV_locks --force --yes")
    with us.client.bucket("locks").lock("other") as lock:
        assert lock.token > recovered


def token(region, name="job"):
    with region.client.bucket("locks").lock(name) as lock:
        return lock.token


def test_tokens_rise_after_a_lost_recreation_although_the_cluster_has_a_gateway(deployment):
    eu = deployment.add("eu", nodes=3)
    eu.client.create_bucket("locks", replicas=3)
    cli(eu.nodes[0].address, "sub", "KV_locks", "--no-learn")
    with missed_by_survivor(eu):
        eu.run("stream rm KV_locks --now --yes")
        eu.run("kv create locks")
        lost = int(eu.run("lock job --bucket locks -- printenv MAINSTEM_LOCK_TOKEN").split()[0])
    eu.run("cluster recover --lost eu2,eu3 --yes")
    assert token(eu) > lost


def test_tokens_rise_in_a_removed_bucket_whose_replica_has_survived(deployment):
    eu = deployment.add("eu", nodes=3)
    eu.run("kv create locks --replicas 1")
    [shard] = json.loads(eu.run("stream info KV_locks --json"))["shards"]
    eu.nodes.sort(key=lambda node: node.folder.name != shard["replicas"][0]["node_name"])
    lost = ",".join(node.folder.name for node in eu.nodes[1:])
    cli(eu.nodes[0].address, "stream", "rm", "KV_locks", "--yes", "--no-learn")
    with missed_by_survivor(eu):
        eventually(lambda: "error" not in eu.run("kv create locks --replicas 2", succeeds=None))
        before = int(eu.run("lock job --bucket locks -- printenv MAINSTEM_LOCK_TOKEN").split()[0])
    eu.run(f"cluster recover --lost {lost} --yes")
    eu.run("stream undelete KV_locks")
    assert token(eu) > before


def test_a_promoted_mirror_continues_above_the_tokens_of_a_later_recovery(deployment):
    eu, us = deployment.add("eu", nodes=3), deployment.add("us")
    us.protect(eu)
    eu.client.create_bucket("locks", replicas=3)
    us.wait_for_mirror("KV_locks")
    cli(eu.nodes[0].address, "sub", "KV_locks", "--no-learn")
    eu.kill()
    us.run("mirror promote KV_locks --force --yes")
    us.kill()
    del eu.nodes[1:]
    eu.start()
    eu.run("cluster recover --lost eu2,eu3 --yes --ignore-copies")
    recovered = token(eu)
    us.start()
    eventually(lambda: token(us, "other") > recovered)


def test_a_missed_failback_names_the_command_that_restores_a_writer(deployment):
    eu, us = deployment.add("eu", nodes=3), deployment.add("us")
    us.protect(eu)
    bucket = eu.client.create_bucket("locks", replicas=3)
    bucket.put("kept", "1")
    eventually(lambda: eu.payloads("KV_locks") == us.payloads("KV_locks") == ["1"])
    with missed_by_survivor(eu):
        us.run("region failover --from eu --yes")
        eu.run("region failback --from us --yes")
    eu.run("cluster recover --lost eu2,eu3 --yes")
    eventually(lambda: "mirror promote KV_locks --force" in eu.run("kv put locks kept 2", succeeds=None))
    eu.run("mirror promote KV_locks --force --yes")
    eu.run("kv put locks kept 2")


def test_a_recovered_mirror_keeps_the_changes_to_local_consumers_that_its_first_shard_has_missed(deployment):
    eu, us = deployment.add("eu"), deployment.add("us", nodes=5)
    eu.run("stream create s --shards 4 --partition-by key")
    acks = eu.client.publish_many("s", [Message("s", str(key), key=str(key)) for key in range(40)])
    eu.client.create_consumer("s", "late")
    us.run("mirror create s --from eu --replicas 3")
    us.wait_for_mirror("s")
    nodes = {f"us{number}": node for number, node in enumerate(us.nodes, 1)}
    survivor, lost, intact, _ = split_first_shard(nodes, "s")
    us.run("consumer create s rewound --from new --cluster us")
    us.run("consumer create s replaced --filter s.other --cluster us")
    eventually(lambda: "late" in us.run("consumer ls s --cluster us"))
    cli(nodes[survivor].address, "sub", "s", "--no-learn")

    nodes[survivor].stop()
    us.nodes = [node for name, node in nodes.items() if name != survivor]
    us.run("consumer reset s rewound --from beginning --yes --cluster us")
    us.run("consumer rm s replaced --yes --cluster us")
    eu.client.create_consumer("s", "replaced")
    eu.client.delete_consumer("s", "late")
    eventually(lambda: not backlogs(us, "late") and backlog(us, "replaced") == len(acks))
    us.run("consumer create s late --cluster us")
    us.run("consume s late --ack --count 40 --cluster us")
    for name in lost:
        nodes[name].kill()
    nodes[survivor].start()
    us.nodes = [node for name, node in nodes.items() if name not in lost]
    us.run(f"cluster recover --lost {','.join(lost)} --yes")

    eventually(lambda: backlog(us, "rewound") == backlog(us, "replaced") == len(acks))
    assert [backlogs(us, "late")[index] for index in intact] == [0] * len(intact)


def test_a_recovered_standby_keeps_the_consumers_that_its_first_shard_has_missed(deployment):
    eu, us = deployment.add("eu"), deployment.add("us", nodes=5)
    eu.run("stream create s --shards 4 --partition-by key --retention interest")
    us.run("mirror create s --from eu --replicas 3")
    us.protect(eu)
    eu.client.create_consumer("s", "known", filters=["s.other"])
    us.wait_for_mirror("s")
    nodes = {f"us{number}": node for number, node in enumerate(us.nodes, 1)}
    survivor, lost, intact, other = split_first_shard(nodes, "s")
    eventually(lambda: "known" in us.run("consumer ls s --cluster us"))
    cli(nodes[survivor].address, "sub", "s", "--no-learn")
    nodes[survivor].stop()
    us.nodes = [other, *(node for name, node in nodes.items() if name != survivor and node is not other)]
    eu.client.create_consumer("s", "late")
    acks = eu.client.publish_many("s", [Message("s", str(key), key=str(key)) for key in range(40)])

    eventually(lambda: backlog(us, "late") == len(acks))
    before = backlogs(us, "late")
    deployment.lose(eu)
    for name in lost:
        nodes[name].kill()
    nodes[survivor].start()
    us.nodes = [node for name, node in nodes.items() if name not in lost]
    us.run(f"cluster recover --lost {','.join(lost)} --yes")
    assert backlogs(us, "late"), "the recovery itself must restore the consumer"
    us.run("region failover --from eu --force --yes")
    after = backlogs(us, "late")
    assert after and all(after[index] == before[index] for index in intact), (before, after)


def test_a_consumer_that_was_hidden_until_a_missed_promotion_skips_nothing(deployment):
    eu, us = deployment.add("eu"), deployment.add("us", nodes=5)
    eu.run("stream create s --shards 4 --partition-by key")
    us.run("mirror create s --from eu --replicas 3")
    us.protect(eu)
    us.wait_for_mirror("s")
    us.run("consumer create s c --from new --cluster us")
    eu.run("consumer create s c --from new")
    acks = eu.client.publish_many("s", [Message("s", str(key), key=str(key)) for key in range(40)])
    eventually(lambda: backlog(us, "c") == len(acks))
    nodes = {f"us{number}": node for number, node in enumerate(us.nodes, 1)}
    survivor, lost, _, other = split_first_shard(nodes, "s")
    cli(nodes[survivor].address, "sub", "s", "--no-learn")
    nodes[survivor].stop()
    us.nodes = [other, *(node for name, node in nodes.items() if name != survivor and node is not other)]
    us.run("consumer rm s c --yes --cluster us")
    us.run("mirror promote s --force --yes")
    for name in lost:
        nodes[name].kill()
    nodes[survivor].start()
    us.nodes = [node for name, node in nodes.items() if name not in lost]
    us.run(f"cluster recover --lost {','.join(lost)} --yes")
    eventually(lambda: backlog(us, "c") == len(acks))


def test_a_promotion_names_the_shard_that_has_not_applied_it(deployment):
    eu, us = deployment.add("eu"), deployment.add("us", nodes=3)
    eu.run("stream create s --shards 3 --dedicated")
    us.run("mirror create s --from eu --replicas 1")
    us.wait_for_mirror("s")
    us.nodes.pop().kill()
    deployment.lose(eu)
    command = [program(), "-s", us.nodes[0].address, "mirror", "promote", "s", "--force", "--yes"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as promotion:
        eventually(lambda: "written here" in us.run("mirror status s", succeeds=None))
        promotion.kill()
    output = us.run("mirror promote s --force --yes", succeeds=False)
    assert "has not applied that yet" in output
    assert "will not be contacted" not in output
