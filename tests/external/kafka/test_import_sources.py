"""`mainstem import kafka` from brokers with old protocols and formats, quotas, gaps and ordinary certificates."""

import os
import ssl
import struct
import subprocess
import threading
import time

import pytest
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.legacy_records import LegacyRecordBatchBuilder

from proxy import FIND_COORDINATOR, LIST_GROUPS, METADATA, OFFSET_FETCH, proxied
from servers import cli, until
from support import Members, commit, committed, config, create, listener, produce
from test_import import contents, ends, messages, run, succeed

NONE, GZIP, LZ4 = 0, 1, 3
CREATE_TIME, APPEND_TIME = 1, 2


@pytest.fixture(scope="module")
def shared_proxy(tmp_path_factory):
    with proxied(tmp_path_factory.mktemp("source")) as proxy:
        yield proxy


@pytest.fixture
def source(shared_proxy):
    shared_proxy.reset()
    return shared_proxy


def batch(offset, values):
    builder = DefaultRecordBatchBuilder(2, NONE, False, -1, -1, -1, 1 << 30)
    for index, value in enumerate(values):
        builder.append(index, 1_000, b"k%d" % (offset + index), value, [])
    return struct.pack(">q", offset) + builder.build()[8:]


def legacy_batch(offsets, magic, codec):
    builder = LegacyRecordBatchBuilder(magic, codec, 1 << 30)
    for offset in offsets:
        builder.append(offset - offsets[0] if magic and codec else offset, 1_000 + offset, b"k", b"%d" % offset)
    return struct.pack(">q", offsets[-1] if codec else offsets[0]) + builder.build()[8:]


def serve(source, topic, log, end, settings=None):
    """Creates a topic that has the batches in `log`, by their last offsets."""
    create(config(source), topic, 1, settings)
    source.on_list_offsets(0, end)
    source.on_fetch(lambda fetch: fetch.respond(b"".join(log[last] for last in log if last >= fetch.offset), end))


def test_old_formats_keep_their_offsets(node, source, topic):
    kinds = [(magic, codec) for magic in (0, 1) for codec in (NONE, GZIP, LZ4)]
    # Compaction has left a gap in each batch.
    log = {4 * n + 3: legacy_batch([4 * n, 4 * n + 1, 4 * n + 3], *kind) for n, kind in enumerate(kinds)}
    serve(source, topic, {**log, 24: batch(24, [b"24"])}, 25)
    assert "records: 19," in succeed(node, source, topic, "--dry-run")
    for _ in range(2):
        succeed(node, source, topic, "--no-finish")
    succeed(node, source, topic)
    copied = contents(node, topic)
    expected = [(offset, b"%d" % offset) for offset in range(25) if offset % 4 != 2]
    assert [(offset, value) for offset, _, value, _, _ in copied] == expected
    assert [time for *_, time in copied[9:-1]] == [(CREATE_TIME, 1_000 + offset) for offset, _ in expected[9:-1]]


def test_a_damaged_old_message_is_not_copied(node, source, topic):
    serve(source, topic, {0: legacy_batch([0], 1, NONE)[:-1] + b"x"}, 1)
    code, output = run(node, source, topic)
    assert code != 0 and "offset 0: the checksum" in output


def test_a_batch_may_exceed_the_size_of_a_call(node, source, topic):
    values = [os.urandom(1_000_000) for _ in range(17)]
    serve(source, topic, {16: batch(0, values)}, 17)
    succeed(node, source, topic)
    assert messages(node, topic) == 17
    assert [value for _, _, value, _, _ in contents(node, topic, offset=15)] == values[15:]


def test_a_compacted_partition_may_end_without_a_batch(node, source, topic):
    serve(source, topic, {9: batch(0, [b"v"] * 10)}, 12, {"cleanup.policy": "compact"})
    succeed(node, source, topic, "--no-finish")
    succeed(node, source, topic)
    assert len(contents(node, topic)) == 10
    assert ends(node, topic) == (0, 12)


def test_a_gap_before_the_first_record_is_not_stored(node, source, topic):
    first = 10**12
    serve(source, topic, {first: batch(first, [b"v"])}, first + 1, {"cleanup.policy": "compact"})
    succeed(node, source, topic, "--no-finish")
    succeed(node, source, topic)
    assert [offset for offset, *_ in contents(node, topic, offset=0)] == [first]


@pytest.mark.parametrize("cause", ["quota", "slow read"])
def test_an_empty_response_is_no_gap_while_records_follow(node, source, topic, cause):
    create(config(source), topic, 1, {"cleanup.policy": "compact"})
    produce(config(source), topic, [{"key": str(n), "value": "v"} for n in range(3)])
    slow_reads = iter([True])

    def fetch(request):
        if cause == "quota":
            return request.throttle(1) if request.max_bytes > 100_000 else None
        return request.respond(b"", 3) if next(slow_reads, False) else None

    source.on_fetch(fetch)
    succeed(node, source, topic, "--no-finish")
    assert messages(node, topic) == 3


def test_the_type_of_a_timestamp_is_kept(node, source, topic):
    create(config(source), topic, 1, {"message.timestamp.type": "LogAppendTime"})
    produce(config(source), topic, [{"key": "", "value": "v", "headers": [("a", None)]}, {"key": "k"}, "plain"])
    succeed(node, source, topic)
    assert contents(node, topic) == contents(source, topic)
    assert {kind for *_, (kind, _) in contents(node, topic)} == {APPEND_TIME}


def test_imported_records_do_not_wait_for_the_local_retention(source, topic, tmp_path):
    (tmp_path / "tier").mkdir()
    (tmp_path / "source-tier").mkdir()
    cli(source.upstream.address, "cluster", "tier", "set", str(tmp_path / "source-tier"))
    create(config(source), topic, 1, {"local.retention.ms": "60000"})
    produce(config(source), topic, ["old"] * 10)
    with listener(tmp_path / "node") as node:
        cli(node.address, "cluster", "tier", "set", str(tmp_path / "tier"))
        succeed(node, source, topic)
        until(lambda: " 0 B local" in cli(node.address, "stream", "info", topic.replace(".", "_")))
        assert contents(node, topic) == contents(source, topic)


@pytest.mark.parametrize(("protocol", "list_version"), [("classic", 3), ("classic", 5), ("consumer", 5)])
def test_a_member_without_a_commit_blocks_only_its_topic(node, source, topic, protocol, list_version):
    source.versions[LIST_GROUPS] = list_version
    for name in (topic, f"{topic}z"):
        create(config(source), name)
    with Members(config(source, group_protocol=protocol), topic) as members:
        members.add()
        members.settle(1)
        code, output = run(node, source, f"{topic},{topic}z")
    assert code != 0 and f'{topic}: the source is still in use: group "{topic}" has members' in output
    assert f"{topic}z: imported" in output
    succeed(node, source, topic)


def test_a_repeated_import_reports_later_commits(node, source, topic):
    create(config(source), topic)
    produce(config(source), topic, ["v"] * 10)
    commit(config(source), topic, topic, 3)
    succeed(node, source, topic)
    for group, own in [(topic, 3), (f"{topic}-new", "none")]:
        commit(config(source), group, topic, 9)
        code, output = run(node, source, topic)
        assert code != 0 and f"offset 9 of partition 0 in Kafka, but {own} here" in output
        commit(config(node), group, topic, 10)
        assert "imported earlier" in succeed(node, source, topic)


def test_an_import_that_has_stored_outdated_offsets_fails(node, source, topic):
    create(config(source), topic)
    produce(config(source), topic, ["v"] * 10)
    commit(config(source), topic, topic, 3)

    def commit_before_the_finish(_):
        # This request follows the second pass over the groups.
        if source.requests[LIST_GROUPS] == 2:
            commit(config(source), topic, topic, 9)

    source.handlers[METADATA] = commit_before_the_finish
    code, output = run(node, source, topic)
    assert code != 0 and "offset 9 of partition 0 in Kafka, but 3 here" in output


def test_a_record_that_arrives_while_other_topics_finish_fails_the_import(node, source, topic):
    create(config(source), topic)

    def produce_after_the_finish(_):
        if source.requests[LIST_GROUPS] == 3:
            produce(config(source), topic, ["late"])

    source.handlers[LIST_GROUPS] = produce_after_the_finish
    code, output = run(node, source, topic)
    assert code != 0 and "received records since the import finished" in output


def test_an_import_survives_a_restart_of_the_node(source, topic, tmp_path):
    create(config(source), topic)
    produce(config(source), topic, ["v"])
    with listener(tmp_path) as node:
        restart = threading.Timer(2, node.start)

        def stop_the_node(_):
            if source.requests[LIST_GROUPS] == 2:
                node.kill()
                restart.start()

        source.handlers[LIST_GROUPS] = stop_the_node
        code, output = run(node, source, topic)
        restart.join()
        assert code == 0, output
        assert ends(node, topic) == (0, 1)


@pytest.mark.parametrize("version", [3, 9])
def test_the_passes_over_the_groups_are_shared_by_all_topics(node, source, topic, version):
    names = [f"{topic}{n}" for n in range(4)]
    for name in names:
        create(config(source), name)
        commit(config(source), name, name, 0)
    source.versions[OFFSET_FETCH] = version
    succeed(node, source, ",".join(names))
    assert source.requests[LIST_GROUPS] == 3
    assert version < 8 or source.requests[OFFSET_FETCH] <= 6
    assert [committed(config(node), name, name).offset for name in names] == [0] * 4


def test_a_pending_commit_blocks_only_the_last_step(node, source, topic):
    create(config(source), topic)
    commit(config(source), topic, topic, 0)
    unstable = struct.pack(">iih", 0, 1, len(topic)) + topic.encode() + struct.pack(">iiqhhh", 1, 0, -1, 0, 88, 0)
    source.versions[OFFSET_FETCH], source.handlers[OFFSET_FETCH] = 3, lambda _: unstable
    for flag in ("--dry-run", "--no-finish"):
        succeed(node, source, topic, flag)
    code, output = run(node, source, topic)
    assert code != 0 and "commit in an open transaction" in output


def test_an_offline_coordinator_is_noticed_without_access_to_its_topic(node, source, topic):
    create(config(source), topic)
    host, port = source.kafka.split(":")
    name = b"\0\x12__consumer_offsets"
    # Version 4, with TOPIC_AUTHORIZATION_FAILED.
    broker = struct.pack(">iiih", 0, 1, 0, len(host)) + host.encode() + struct.pack(">ih", int(port), -1)
    denied = broker + struct.pack(">hiih", -1, 0, 1, 29) + name + struct.pack(">?i", False, 0)
    source.versions |= {METADATA: 4, FIND_COORDINATOR: 0}
    source.handlers[METADATA] = lambda body: denied if name in body else None
    failures = [struct.pack(">hihi", 15, -1, 0, -1)] * 2
    source.handlers[FIND_COORDINATOR] = lambda body: failures.pop() if failures and body.endswith(b"7") else None
    succeed(node, source, topic, "--dry-run")
    assert not failures


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")

    def issue(name, subject, issuer=None, extensions=None, days=1):
        request = f"req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key -subj /CN={subject}"
        commands = [f"{request} -x509 -days 1 -out {name}"]
        if issuer:
            (folder / "extensions").write_text(extensions or "")
            signing = f"x509 -req -in request -CA {issuer} -CAkey {issuer}.key -set_serial 1 -days {days} -out {name}"
            commands = [f"{request} -out request", signing + (" -extfile extensions" if extensions else "")]
        for command in commands:
            subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)

    issue("ca", "ca")
    issue("namesake", "ca")
    issue("self-signed", "127.0.0.1")
    issue("version-1", "127.0.0.1", "ca")
    issue("common-name", "127.0.0.1", "ca", "basicConstraints=CA:FALSE")
    issue("intermediate", "intermediate", "ca", "basicConstraints=CA:TRUE")
    issue("chained", "broker", "intermediate", "subjectAltName=IP:127.0.0.1")
    issue("other-name", "other", "ca")
    issue("other-address", "127.0.0.1", "ca", "subjectAltName=IP:127.0.0.2")
    issue("only-client", "127.0.0.1", "ca", "extendedKeyUsage=clientAuth")
    issue("expired", "127.0.0.1", "ca", days=0)
    issue("forged", "127.0.0.1", "namesake")
    issue("signed-by-leaf", "127.0.0.1", "common-name")
    (folder / "chained").write_text((folder / "chained").read_text() + (folder / "intermediate").read_text())
    expiry = time.time() + 1
    until(lambda: time.time() > expiry)
    return folder


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def test_ordinary_certificates_are_verified(node, source, topic, certificates, version):
    create(config(source), topic)

    def check(name, trusted, key="version-1.key"):
        source.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        source.tls.maximum_version, source.tls.verify_mode = version, ssl.CERT_REQUIRED
        source.tls.load_cert_chain(certificates / name, certificates / f"{name}.key")
        source.tls.load_verify_locations(certificates / "ca")
        flags = ["--dry-run", "--from-ca", trusted, "--from-cert", "version-1", "--from-key", key]
        return run(node, source, topic, *flags, cwd=certificates)

    for name in ("version-1", "common-name", "chained"):
        assert check(name, "ca")[0] == 0, name
    for name in ("self-signed", "version-1"):
        assert check(name, name)[0] == 0, name
    rejected = ["self-signed", "other-name", "other-address", "only-client", "expired", "forged"]
    for name, trusted in [*((name, "ca") for name in rejected), ("signed-by-leaf", "common-name")]:
        code, output = check(name, trusted)
        assert code != 0 and "cannot trust the certificate" in output and "--from-tls" not in output, name
    code, output = check("version-1", "ca", key="ca.key")
    assert code != 0 and "ca.key" in output
