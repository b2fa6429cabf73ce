"""Administration of topics, and the access matrix."""

import subprocess

import kafka
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
)

from servers import cli, program, until
from support import TIMEOUT, Members, admin, commit, committed, config, create, error_of, listener, produce, read


def alter(conf, topic, name, value):
    change = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
    admin(conf, "incremental_alter_configs", ConfigResource("topic", topic, incremental_configs=[change]))


def describe(conf, topic):
    return {name: one.value for name, one in admin(conf, "describe_configs", ConfigResource("topic", topic)).items()}


def test_topic_lifecycle(node, stream):
    conf, topic = config(node), f"{stream}.a"
    create(conf, topic, 3, {"retention.bytes": "1000000"})
    assert "TOPIC_ALREADY_EXISTS" in error_of(create, conf, topic)
    assert "collides" in error_of(create, conf, f"{stream}_a")
    assert "UNKNOWN_TOPIC" in error_of(admin, conf, "delete_topics", f"{stream}_a")
    assert len(AdminClient(conf).list_topics(timeout=TIMEOUT).topics[topic].partitions) == 3
    before = describe(conf, topic)
    assert (before["retention.ms"], before["retention.bytes"]) == ("604800000", "1000000")
    alter(conf, topic, "retention.ms", "-1")
    for name, value in [
        ("message.timestamp.after.max.ms", "1"),
        ("min.insync.replicas", "2"),
    ]:
        assert name in error_of(alter, conf, topic, name, value)
    assert describe(conf, topic) == {**before, "retention.ms": "-1"}
    admin(conf, "delete_topics", topic)
    assert AdminClient(conf).list_topics(topic, TIMEOUT).topics[topic].error


def test_partitions_are_paged_and_measured(node, stream):
    create(config(node), stream, 3)
    produce(config(node), stream, [{"value": bytes(1000), "partition": 1}])
    client = kafka.KafkaAdminClient(bootstrap_servers=node.kafka)
    cursor = client.describe_topic_partitions([stream], response_partition_limit=2)["next_cursor"]
    [rest] = client.describe_topic_partitions([stream], cursor=cursor)["topics"]
    assert [one["partition_index"] for one in rest["partitions"]] == [2]
    [topic] = (one for one in client.describe_log_dirs()[0]["log_dirs"][0]["topics"] if one["name"] == stream)
    assert [one["partition_size"] // 1000 for one in topic["partitions"]] == [0, 1, 0]
    assert client.list_partition_reassignments() == {}
    client.close()


def test_acl_calls_report_that_there_is_no_authorizer(node):
    acl = ("topic", "orders", "literal", "User:a", "*", "read", "allow")
    assert "SECURITY_DISABLED" in error_of(admin, config(node), "create_acls", AclBinding(*acl))
    assert "SECURITY_DISABLED" in error_of(admin, config(node), "delete_acls", AclBindingFilter(*acl))
    # librdkafka reports this error of DescribeAcls as an empty list.
    client = AdminClient(config(node))
    assert client.describe_acls(AclBindingFilter(*acl)).result(TIMEOUT) == []


@pytest.fixture(scope="module")
def closed(tmp_path_factory):
    """Returns a function that creates a user in a closed cluster with TLS, and returns its client settings."""
    folder = tmp_path_factory.mktemp("closed")
    subprocess.check_output([program(), "certs", "--clusters", "eu", "--out", folder])
    with listener(folder, "--tls-cert", folder / "eu.pem", "--tls-key", folder / "eu-key.pem") as server:
        flags = [f"--tls-ca={folder}/ca.pem"]

        def user(name, *grants):
            cli(server.address, "user", "create", name, *flags, *grants, "--key-out", f"{folder}/{name}.key")
            sasl = {"sasl_username": name, "sasl_password": (folder / f"{name}.key").read_text().strip()}
            tls = {"security_protocol": "SASL_SSL", "ssl_ca_location": f"{folder}/ca.pem"}
            return config(server, **sasl, **tls, sasl_mechanism="PLAIN")

        user.admin = user("admin", "--role=admin")
        flags.append(f"--key-file={folder}/admin.key")
        user.run = lambda line: cli(server.address, *line.split(), *flags)
        user.run("access close --yes")
        yield user


def join(conf, topic):
    with Members(conf, topic) as group:
        group.add()
        group.settle(1)


MATRIX = [
    (lambda conf, topic: create(conf, f"{topic}-new"), "manage"),
    (describe, "observe publish read consume manage"),
    (lambda conf, topic: alter(conf, topic, "retention.ms", "-1"), "manage"),
    (lambda conf, topic: produce(conf, topic, [b"v"]), "publish"),
    (read, "read consume"),
    (lambda conf, topic: commit(conf, topic, topic, 1), "consume manage"),
    (lambda conf, topic: committed(conf, topic, topic), "observe consume manage"),
    (join, "consume"),
    (lambda conf, topic: admin(conf, "delete_consumer_groups", topic), "manage"),
    (lambda conf, topic: admin(conf, "delete_records", TopicPartition(topic, 0, 1)), "manage"),
    (lambda conf, topic: admin(conf, "delete_topics", topic), "manage"),
]


@pytest.mark.parametrize("action", ["observe", "publish", "read", "consume", "manage"])
def test_access_matrix(closed, action):
    conf, topic = closed(f"may-{action}", f"--{action}={action}*"), f"{action}.topic"
    create(closed.admin, topic)
    produce(closed.admin, topic, [b"v"])
    commit(closed.admin, topic, topic, 0)
    assert list(AdminClient(conf).list_topics(timeout=TIMEOUT).topics) == [topic]
    assert "AUTHORIZATION_FAILED" in error_of(describe, conf, "other")
    for row, (operation, allowed) in enumerate(MATRIX):
        error = error_of(operation, conf, topic)
        if action in allowed.split():
            assert not error, row
        else:
            assert "AUTHORIZATION_FAILED" in error or "GROUP_ID_NOT_FOUND" in error, row


def test_group_is_closed_to_users_of_other_topics(closed):
    for topic in ("private", "public"):
        create(closed.admin, topic)
    guest = closed("guest", "--consume=public")
    with Members(closed.admin, "private") as group:
        group.add()
        group.settle(1)
        assert "GROUP_AUTHORIZATION_FAILED" in error_of(join, {**guest, "group.id": "private"}, "public")
        assert "GROUP_AUTHORIZATION_FAILED" in error_of(admin, guest, "describe_consumer_groups", "private")
        assert admin(guest, "list_consumer_groups").valid == []
    # A later member with more topics does not lock out the first.
    with Members(guest, "public") as group:
        group.add()
        group.settle(1)
        group.add(closed.admin)
        group.clients[1].subscribe(["private"])
        group.poll_until(lambda: group.rebalances > 1)
        assert group.clients[0].assignment()


def test_grant_names_a_group(closed):
    topic, own, foreign = "payments", "acme.fraud", "acme.ledger"
    create(closed.admin, topic)
    produce(closed.admin, topic, [b"v"])
    commit(closed.admin, foreign, topic, 0)
    fraud = closed("fraud", f"--consume={topic}/acme.f*", f"--manage={topic}/{own}")
    join({**fraud, "group.id": own}, topic)
    commit(fraud, own, topic, 1)
    assert (committed(fraud, own, topic).offset, len(read(fraud, topic))) == (1, 1)
    assert [group.group_id for group in admin(fraud, "list_consumer_groups").valid] == [own]
    # All users share the coordinator's index of groups.
    assert foreign in [group.group_id for group in admin(closed.admin, "list_consumer_groups").valid]

    assert "GROUP_AUTHORIZATION_FAILED" in error_of(join, {**fraud, "group.id": foreign}, topic)
    assert "GROUP_AUTHORIZATION_FAILED" in error_of(commit, fraud, foreign, topic, 1)
    assert "GROUP_AUTHORIZATION_FAILED" in error_of(committed, fraud, foreign, topic)
    assert "GROUP_ID_NOT_FOUND" in error_of(admin, fraud, "delete_consumer_groups", foreign)
    assert "AUTHORIZATION_FAILED" in error_of(admin, fraud, "delete_topics", topic)
    assert committed(closed.admin, foreign, topic).offset == 0
    admin(fraud, "delete_consumer_groups", own)
    until(lambda: "kafka.sign_in" in closed.run("access audit"))


def test_member_loses_its_group_with_its_grant(closed):
    create(closed.admin, "refunds")
    wide = closed("wide", "--consume=refunds", "--consume=refunds/other")
    with Members(closed.admin, "refunds") as group:
        group.add()
        group.add(wide)
        group.poll_until(lambda: len(admin(closed.admin, "describe_consumer_groups", "refunds").members) > 1)
        assert not error_of(admin, wide, "describe_consumer_groups", "refunds")
        closed.run("revoke wide consume refunds")
        assert "GROUP_AUTHORIZATION_FAILED" in error_of(admin, wide, "describe_consumer_groups", "refunds")


@pytest.mark.parametrize("wrong", [{"sasl.password": "guess"}, {"sasl.mechanism": "SCRAM-SHA-256"}])
def test_wrong_credentials_are_rejected(closed, wrong):
    errors = []
    client = AdminClient({**closed.admin, **wrong, "error_cb": errors.append})
    until(lambda: client.poll(0.1) and any(error.name() == "_AUTHENTICATION" for error in errors))
