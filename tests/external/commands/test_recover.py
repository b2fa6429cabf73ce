"""`cluster recover` continues from the survivors, and no client mistakes a new message for a lost one."""

import contextlib
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from mainstem import Client, ExpectationFailed, MainstemError, Message, Start
from servers import ANY_PORT, Server, cli, program, split_first_shard, until

GAP = 100_000


@pytest.fixture
def start(tmp_path):
    """Returns a function that starts a node of one cluster."""
    nodes = []

    def start(name, seed=None):
        folder = tmp_path / f"{len(nodes)}-{name}"
        folder.mkdir()
        join = ["--join", (seed or nodes[0]).peer] if nodes else ["--bootstrap"]
        nodes.append(Server(folder, "--name", name, "--peer-listen", ANY_PORT, "--kafka-listen", ANY_PORT, *join))
        nodes[-1].start()
        return nodes[-1]

    yield start
    for node in nodes:
        node.kill()


def run(node, line, code=0):
    """Returns both outputs of a command."""
    words = [program(), "--server", node.address, *line.split()]
    done = subprocess.run(words, input="", capture_output=True, text=True, timeout=120, check=False)
    assert code in (None, done.returncode), done.stdout + done.stderr
    return done.stdout + done.stderr


def await_health(node, count):
    run(node, f"cluster health --exit-when-healthy --nodes {count} --interval 100ms")
    assert count < 3 or json.loads(run(node, "cluster report --json"))["meta"]["voters"] >= 3


def replica_nodes(node, stream):
    [shard] = json.loads(run(node, f"stream info {stream} --json"))["shards"]
    return [replica["node_name"] for replica in shard["replicas"]]


def read(client, stream, start=None):
    return [(message.sequence, message.payload.decode()) for message in client.read(stream, start=start)]


def test_three_nodes_continue_from_one_that_lags(start, tmp_path):
    n1, n2, n3 = (start(name) for name in ("n1", "n2", "n3"))
    await_health(n1, 3)
    with Client(n2.address) as client:
        client.create_stream("orders", replicas=3, max_age="7d")
        client.create_stream("idle", replicas=3)
        client.create_consumer("orders", "billing")
        client.create_bucket("recreated", replicas=3)
        keys = client.create_bucket("keys", replicas=3)
        keys.put("colour", "red")
        for name in ("a", "b"):
            client.publish("orders", name, id=name)
        with client.consumer("orders", "billing", prefetch=1) as worker:
            worker.ack(worker.fetch(1, wait=10), confirm=True)
        # A linearizable read waits until the node has applied everything.
        for stream in ("orders", "KV_keys"):
            run(n1, f"sub {stream} --no-learn")
        n1.stop()

        client.publish("orders", "lost", id="lost")
        client.publish("idle", "lost")
        lost_revision = keys.put("colour", "green")
        with client.read("orders") as reader:
            assert len(list(reader)) == 3
            lost_cursor = reader.cursor
        with keys.lock("job") as lock:
            lost_token = lock.token
        with client.create_bucket("forgotten", replicas=3).lock("job") as lock:
            forgotten_token = lock.token
        run(n2, "stream rm KV_recreated --now --yes")
        with client.create_bucket("recreated", replicas=3).lock("job") as lock:
            recreated_token = lock.token
    n2.kill()
    n3.kill()
    n1.start()

    assert "--lost n2,n3" in run(n1, "cluster recover --dry-run", code=4)
    assert "n1 is running" in run(n1, "cluster recover --lost n1,n2,n3 --yes", code=2)
    assert "not confirmed" in run(n1, "cluster recover --lost n2,n3", code=2)
    plan = json.loads(cli(n1.address, "cluster", "recover", "--lost=n2,n3", "--dry-run", "--json"))
    assert (plan["catalog"]["node"], plan["lost_nodes"]) == ("n1", ["n2", "n3"])
    [orders] = [shard for shard in plan["shards"] if shard["stream"] == "orders"]
    assert (orders["state"], orders["last_sequence"]) == ("planned", 2)
    assert "may be outdated" not in run(n1, "cluster recover --lost n2,n3 --yes")
    assert str(GAP + 3) in run(n1, "cluster recover --lost n2,n3"), "a repetition changes nothing"

    with Client(n1.address) as client:
        assert client.publish("orders", "b", id="b").duplicate
        assert client.publish("orders", "new", id="lost").sequence == GAP + 3
        client.publish("idle", "new")
        assert read(client, "orders") == [(1, "a"), (2, "b"), (GAP + 3, "new")]
        with pytest.raises(MainstemError, match="recovered"):
            read(client, "orders", Start.cursor(lost_cursor))
        with client.consumer("orders", "billing", prefetch=1) as worker:
            for expected in (b"b", b"new"):
                message = worker.next(30)
                assert message.payload == expected
                worker.ack([message], confirm=True)
        assert client.consumer_info("orders", "billing").proto.shards[0].skipped == 0

        keys = client.bucket("keys")
        assert keys.get("colour").value == b"red"
        keys.put("colour", "blue")
        with pytest.raises(ExpectationFailed):
            keys.update("colour", "after green", lost_revision)
        with keys.lock("job") as lock:
            assert lock.token > lost_token
        with client.create_bucket("forgotten").lock("job") as lock:
            assert lock.token > forgotten_token
        with client.bucket("recreated").lock("job") as lock:
            assert lock.token > recreated_token

    # These Kafka clients have read the lost messages.
    consumer = Consumer({"bootstrap.servers": n1.kafka, "group.id": "g", "auto.offset.reset": "error"})
    for topic, offset in (("orders", 3), ("idle", 1)):
        consumer.assign([TopicPartition(topic, 0, offset)])
        assert consumer.poll(30).value() == b"new"
    consumer.close()

    # The lost nodes are a majority of the former cluster, and remember their removal.
    for is_survivor_down in (False, True):
        if is_survivor_down:
            n1.stop()
        for node in (n2, n3):
            node.start()
        until(lambda: all("removed" in run(node, "pub orders x --no-learn", code=4) for node in (n2, n3)))
        assert "next: select a current node" in run(n2, "pub orders x --no-learn", code=4)
        for node in (n2, n3):
            node.stop()
    n1.start()
    subprocess.run([program(), "extract", "--data-dir", n2.folder / "data", "--to", tmp_path / "out"], check=True)
    assert any('"lost"' in file.read_text() for file in (tmp_path / "out").rglob("*orders*.jsonl"))

    replacement, _ = start("n2"), start("n3")
    await_health(n1, 3)
    n1.kill()
    with Client(replacement.address) as client:
        assert read(client, "orders") == [(1, "a"), (2, "b"), (GAP + 3, "new")]


def test_a_shard_without_a_survivor_is_reported(start):
    nodes = [start(name) for name in ("n1", "n2", "n3")]
    await_health(nodes[0], 3)
    run(nodes[0], "stream create pair --replicas 2 --dedicated")
    run(nodes[0], "pub pair kept")
    run(nodes[0], "stream create single --shards 3 --replicas 1 --dedicated")
    [shard] = json.loads(run(nodes[0], "stream info pair --json"))["shards"]
    lost = shard["replicas"][0]["node_name"]
    nodes.pop(int(lost[1]) - 1).kill()

    assert "without a surviving replica: single" in run(nodes[0], f"cluster recover --lost {lost} --yes", code=10)
    run(nodes[0], "stream rm single --now --yes")
    await_health(nodes[0], 2)
    assert "kept" in run(nodes[0], "sub pair")


@pytest.fixture
def joined(start):
    """Returns the survivors: one that is stopped, and one that joined after that."""
    n1, n2, n3 = (start(name) for name in ("n1", "n2", "n3"))
    await_health(n1, 3)
    run(n1, "stream create s --replicas 3")
    n1.stop()
    n4 = start("n4", n2)
    run(n2, "cluster set replace-after=5s")
    until(lambda: "n4" in replica_nodes(n2, "s"))
    run(n2, "pub s kept")
    until(lambda: "0 changes" in run(n2, "cluster health", code=None))
    until(lambda: "kept" in run(n4, "sub s --no-learn --consistency local"))
    n2.kill()
    n3.kill()
    return n1, n4


def test_a_node_that_joined_later_and_missed_the_recovery_counts_as_lost(joined):
    n1, n4 = joined
    n4.stop()
    n1.start()
    run(n1, "cluster recover --lost n2,n3 --yes")
    n4.start()
    until(lambda: "removed" in run(n4, "pub s x --no-learn --retry-for 0s", code=None))


def test_a_node_that_joined_later_is_not_overlooked(joined):
    n1, n4 = joined
    n1.start()
    until(lambda: "joined while this node was offline" in run(n1, "cluster recover --lost n2,n3 --dry-run", code=None))
    run(n4, "cluster recover --lost n2,n3 --yes")
    assert "kept" in run(n4, "sub s")


def test_a_replaced_replica_is_kept_if_it_is_the_last_copy(start, tmp_path):
    nodes = {name: start(name) for name in ("n1", "n2", "n3")}
    await_health(nodes["n1"], 3)
    run(nodes["n1"], "stream create s --replicas 1 --dedicated")
    [name] = replica_nodes(nodes["n1"], "s")
    former = nodes.pop(name)
    run(former, "stream edit s --replicas 3")
    run(former, "pub s kept")
    run(former, "sub s --no-learn")
    former.stop()
    survivor = nodes[min(nodes)]
    run(survivor, "stream edit s --replicas 1 --yes")
    [lost] = replica_nodes(survivor, "s")
    nodes.pop(lost).kill()
    former.start()

    run(former, f"cluster recover --lost {lost} --yes", code=10)
    former.stop()
    subprocess.run([program(), "extract", "--data-dir", former.folder / "data", "--to", tmp_path / "out"], check=True)
    assert any('"kept"' in file.read_text() for file in (tmp_path / "out").rglob("*.jsonl"))


def publish(client, consumer, text):
    """Returns the shard of each payload."""
    payloads = [f"{text} {key}".encode() for key in range(40)]
    acks = client.publish_many("s", [Message(f"s.{consumer}", payload, key=payload) for payload in payloads])
    return {payload: ack.shard for payload, ack in zip(payloads, acks, strict=True)}


def test_a_kafka_group_whose_first_commit_was_lost_skips_nothing(start):
    nodes = {name: start(name) for name in ("n1", "n2", "n3", "n4", "n5")}
    await_health(nodes["n1"], 5)
    admin = AdminClient({"bootstrap.servers": nodes["n1"].kafka, "log_level": 0})
    admin.create_topics([NewTopic("s", 4, 3)])["s"].result()
    survivor, lost, intact, other = split_first_shard(nodes, "s")
    settings = {"bootstrap.servers": other.kafka, "group.id": "late", "enable.auto.commit": False}
    producer = Producer({"bootstrap.servers": other.kafka, "log_level": 0})
    for index in range(4):
        producer.produce("s", b"before", partition=index)
    assert producer.flush(30) == 0
    run(nodes[survivor], "sub s --no-learn")
    nodes[survivor].stop()
    with contextlib.closing(Consumer(settings)) as group:
        group.commit(offsets=[TopicPartition("s", index, 1) for index in range(4)], asynchronous=False)
    run(other, "stream edit s --shards 8 --yes")
    for name in lost:
        nodes[name].kill()
    nodes[survivor].start()
    run(other, f"cluster recover --lost {','.join(lost)} --yes")
    with contextlib.closing(Consumer(settings)) as group:
        found = group.committed([TopicPartition("s", index) for index in (0, intact[0], 4, 5, 6, 7)], timeout=30)
    assert [partition.offset for partition in found[:2]] == [0, 1]
    assert all(added.offset in (0, GAP) for added in found[2:]), found
    # The offset is stored, so that it also reaches mirrors and backups.
    with Client(other.address) as client:
        assert client.consumer_info("s", "late").proto.shards[0].next == 1


def version_of(client, stream, consumer):
    info = client.consumer_info(stream, consumer).proto
    return info.id, info.revision


@pytest.mark.parametrize("retention", ["interest", "work-queue"])
def test_shards_with_a_quorum_keep_the_consumers_that_the_first_shard_has_missed(start, retention, tmp_path):
    nodes = {name: start(name) for name in ("n1", "n2", "n3", "n4", "n5")}
    await_health(nodes["n1"], 5)
    run(nodes["n1"], f"stream create s --replicas 3 --shards 4 --retention {retention} --partition-by key")
    survivor, lost, intact, other = split_first_shard(nodes, "s")
    with Client(other.address) as client:
        for name in ("removed", "recreated", "edited"):
            run(other, f"consumer create s {name} --filter s.former.{name}")
        start_position = "--from new" if retention == "interest" else ""
        run(other, f"consumer create s reset --filter s.reset {start_position}")
        unacknowledged = publish(client, "reset", "before")
        run(nodes[survivor], "sub s --no-learn")
        nodes[survivor].stop()
        run(other, "consumer reset s reset --yes")
        client.delete_consumer("s", "removed")
        client.delete_consumer("s", "recreated")
        for _ in range(16):
            client.create_consumer("s", "brief", filters=["s.brief"])
            client.delete_consumer("s", "brief")
        for name in ("late", "recreated"):
            run(other, f"consumer create s {name} --filter s.{name}")
        run(other, "consumer edit s late --ack-wait 1m")
        run(other, "consumer edit s edited --filter s.edited --yes")
        run(other, "consumer edit s edited --ack-wait 1m")
        run(other, "consumer create s heir --filter s.heir,s.former.edited")
        run(other, declaration := "consumer create s declared --filter s.declared")
        names = ("late", "recreated", "edited", "heir", "declared")
        versions = [version_of(client, "s", name) for name in names]
        before = {name: publish(client, name, "before") for name in names}
    for name in lost:
        nodes[name].kill()
    nodes[survivor].start()
    # An application declares its consumer again, as soon as the first shard responds.
    command = [program(), "-s", other.address, *declaration.split()]
    with ThreadPoolExecutor() as pool:
        declared = pool.submit(until, lambda: subprocess.run(command, capture_output=True).returncode == 0)
        run(other, f"cluster recover --lost {','.join(lost)} --yes")
        run(other, f"backup run b --stream s --to {tmp_path}/backup")
        declared.result()
    run(other, f"backup restore s --from {tmp_path}/backup --as restored --replicas 1")

    with Client(other.address) as client:
        for stream in ("s", "restored"):
            assert [version_of(client, stream, name) for name in names] == versions
            assert "removed" not in run(other, f"consumer ls {stream}")
        assert client.consumer_info("s", "reset").proto.shards[0].backlog == list(unacknowledged.values()).count(0)
        after = {name: publish(client, name, "after") for name in before}
        for name, shard_of in before.items():
            kept = {payload for payload, shard in shard_of.items() if shard in intact}
            assert kept
            waiting = kept | set(after[name])
            with client.consumer("s", name) as worker:
                while waiting:
                    messages = worker.fetch(80, wait=20)
                    assert messages, (name, waiting)
                    waiting -= {message.payload for message in messages}
