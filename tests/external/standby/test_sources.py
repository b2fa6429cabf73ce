"""Streams that copy work queues and interest streams, and sources that delete messages too early."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

from deployment import create_stream, eventually
from mainstem import Source

JOBS = [f"job{index}" for index in range(20)]


def publish(region, stream, payloads=JOBS):
    for payload in payloads:
        region.client.publish(stream, payload)


def is_empty(region, stream):
    return region.client.stream(stream).messages == 0


def test_an_interest_stream_without_consumers_waits_for_its_copies(deployment):
    eu = deployment.add("eu")
    # The source can be created before or after the stream that copies it.
    eu.run("stream create early --source events")
    eu.run("stream create events --retention interest")
    eu.run("stream create late --source events")
    publish(eu, "events")
    eventually(lambda: eu.payloads("early") == eu.payloads("late") == JOBS)
    eventually(lambda: is_empty(eu, "events"))


def test_a_work_queue_keeps_finished_jobs_for_a_remote_copy(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("jobs", retention="work-queue")
    eu.client.create_consumer("jobs", "workers")
    us.run("stream create archive --source eu:jobs")
    assert "sources in cluster us" in eu.run("stream info jobs")
    us.run("gateway pause eu")
    publish(eu, "jobs", [*JOBS, "open"])
    assert eu.finish_jobs("jobs", "workers", len(JOBS)) == JOBS
    eu.kill()
    eu.start()
    us.run("gateway resume eu")
    eventually(lambda: us.payloads("archive") == [*JOBS, "open"])
    eventually(lambda: eu.payloads("jobs") == ["open"])

    # A source that is removed during an outage ends its hold afterwards.
    us.run("gateway pause eu")
    publish(eu, "jobs", ["last"])
    assert sorted(eu.finish_jobs("jobs", "workers", 2)) == ["last", "open"]
    us.run("stream rm archive --yes")
    eventually(lambda: eu.payloads("jobs") == ["last"])
    us.run("gateway resume eu")
    eventually(lambda: is_empty(eu, "jobs"))

    # An undeleted stream has its hold when the command returns.
    eventually(lambda: "sources in cluster us" not in eu.run("stream info jobs"))
    us.run("stream undelete archive")
    assert "sources in cluster us" in eu.run("stream info jobs")


def test_a_promoted_work_queue_waits_for_a_copy_in_the_former_region(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "jobs", durability="quorum", retention="work-queue")
    eu.client.create_consumer("jobs", "workers")
    eu.run("stream create archive --source jobs")
    eventually(lambda: "sources in cluster eu" in us.run("stream info jobs", succeeds=None))
    us.run("mirror promote jobs")
    deployment.cut(eu, us)
    publish(us, "jobs")
    assert us.finish_jobs("jobs", "workers", len(JOBS)) == JOBS
    deployment.heal(eu, us)
    eventually(lambda: eu.payloads("archive") == JOBS)
    eventually(lambda: is_empty(us, "jobs"))


def test_a_gap_from_a_limit_counts_as_skipped_and_fails_health(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("clicks", max_messages=5)
    us.run("stream create archive --source eu:clicks")
    publish(eu, "clicks", ["first"])
    eventually(lambda: us.payloads("archive") == ["first"])
    us.run("gateway pause eu")
    publish(eu, "clicks")
    us.run("gateway resume eu")
    eventually(lambda: us.payloads("archive") == ["first", *JOBS[-5:]])
    [source] = us.call("GatewayService/ListMirrors", name="archive")["sources"]
    assert source["skipped"] == "15"
    assert "has skipped up to 15 messages" in us.run("cluster health", succeeds=False)
    us.run("stream edit archive --description checked")
    eventually(lambda: "skipped" not in us.run("cluster health", succeeds=None))


def test_a_queue_keeps_a_job_that_its_copy_cannot_store(deployment):
    eu = deployment.add("eu")
    eu.run("stream create events --retention interest")
    eu.run("stream create archive --source events --max-message-size 200B")
    large = "x" * 500
    publish(eu, "events", [large, "small"])
    eventually(lambda: "its message 1 cannot be stored" in eu.run("cluster health", succeeds=None))
    assert eu.payloads("events") == [large, "small"]
    eu.run("stream edit archive --max-message-size 1KiB")
    eventually(lambda: eu.payloads("archive") == [large, "small"])


def test_a_message_that_a_copy_skips_fails_health(deployment):
    eu = deployment.add("eu")
    eu.run("stream create clicks")
    eu.run("stream create archive --source clicks --max-message-size 200B")
    publish(eu, "clicks", ["x" * 500, "small"])
    eventually(lambda: eu.payloads("archive") == ["small"])
    eventually(lambda: "has skipped up to 1 messages" in eu.run("cluster health", succeeds=None))

    # A queue's subject is full only until the next ack.
    eu.run("stream create jobs --source clicks --retention work-queue --max-per-subject 1")
    eu.client.create_consumer("jobs", "workers")
    assert [eu.finish_jobs("jobs", "workers", 1) for _ in range(2)] == [["x" * 500], ["small"]]


def test_a_source_refills_a_full_queue_promptly(deployment):
    eu = deployment.add("eu")
    eu.run("stream create clicks")
    publish(eu, "clicks", "123456789")
    eu.run("stream create jobs --source clicks --retention work-queue --max-messages 1")
    eu.client.create_consumer("jobs", "workers")
    with eu.client.consumer("jobs", "workers") as worker:
        for number in b"123456789":
            # A delay that doubled with each full queue would exceed this wait.
            [job] = worker.fetch(1, wait=5)
            assert job.payload == bytes([number])
            job.ack()


def test_a_restored_queue_keeps_finished_jobs_for_its_former_copies(deployment, tmp_path):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("jobs", retention="work-queue")
    eu.client.create_consumer("jobs", "workers")
    for copy in ("archive", "abandoned"):
        us.run(f"stream create {copy} --source eu:jobs")
    us.run("gateway pause eu")
    publish(eu, "jobs")
    assert eu.finish_jobs("jobs", "workers", len(JOBS)) == JOBS
    eu.run(f"backup run nightly --to {tmp_path}/backup")
    eu.run("stream rm jobs --now --yes")
    assert "mainstem stream release jobs" in eu.run(f"backup restore jobs --from {tmp_path}/backup")
    eu.run("stream create unrelated --source jobs")
    publish(eu, "jobs", ["new"])
    assert eu.finish_jobs("jobs", "workers", 1) == ["new"]

    us.run("stream rm abandoned --yes")
    us.run("gateway resume eu")
    eventually(lambda: us.payloads("archive") == [*JOBS, "new"])
    eventually(lambda: re.search(r"retained for +abandoned, until", eu.run("stream info jobs")))
    assert json.loads(eu.run("stream info jobs --format json"))["awaited_copies"] == ["abandoned"]
    assert "--yes" in eu.run("stream release jobs", succeeds=False)
    assert eu.payloads("jobs") == [*JOBS, "new"]
    eu.run("stream release jobs --yes")
    eventually(lambda: is_empty(eu, "jobs"))


def test_a_copied_message_does_not_cancel_a_schedule(deployment):
    eu = deployment.add("eu")
    eu.run("stream create events")
    eu.client.create_stream(
        "jobs", allow_schedules=True, sources=[Source("events", filter="events.a", subject="jobs.timer")]
    )
    eu.client.publish("jobs.timer", "tick", delay=2, target="jobs.ticks")
    eu.client.publish("events.a", "copied")
    eventually(lambda: sorted(eu.payloads("jobs")) == ["copied", "tick"] and eu.client.subjects("jobs", "jobs.ticks"))


def test_a_queue_keeps_its_jobs_for_a_stream_that_copies_its_mirror(deployment):
    eu, us, ap = (deployment.add(name) for name in ("eu", "us", "ap"))
    eu.client.create_stream("jobs", retention="work-queue")
    eu.client.create_consumer("jobs", "workers")
    us.run("mirror create jobs --from eu")
    us.run("stream create archive --source jobs")
    us.run("gateway pause eu")
    publish(eu, "jobs")
    assert eu.finish_jobs("jobs", "workers", len(JOBS)) == JOBS
    us.run("gateway resume eu")
    eventually(lambda: us.payloads("archive") == JOBS)
    eventually(lambda: is_empty(eu, "jobs"))

    # The mirror relays the hold and the positions of a cluster that cannot reach the writer.
    ap.run("gateway pause eu")
    ap.run("stream create remote --source us:jobs")
    eventually(lambda: list(eu.client.stream("jobs").proto.copied_by) == ["archive", "remote"])
    ap.run("gateway pause us")
    publish(eu, "jobs", ["late"])
    assert eu.finish_jobs("jobs", "workers", 1) == ["late"]
    eventually(lambda: us.payloads("archive") == [*JOBS, "late"])
    ap.run("gateway resume us")
    eventually(lambda: ap.payloads("remote") == ["late"])
    eventually(lambda: is_empty(eu, "jobs"))


def test_a_new_source_fails_until_its_queue_has_the_hold(deployment, tmp_path):
    eu, us = deployment.add("eu", nodes=3), deployment.add("us")
    eu.client.create_stream("clicks")
    eu.client.create_stream("events", retention="interest")
    for node in eu.nodes[1:]:
        node.kill()

    def create(source):
        spec = {"name": f"all-{source}", "sources": [{"cluster": "eu", "stream": source}]}
        return us.http("POST", "/mainstem.v1.StreamService/CreateStream", json.dumps({"spec": spec}))

    eventually(lambda: create("clicks")[0] == 200)
    eventually(lambda: us.link_states() == ["LINK_STATE_UP"])
    assert "NOT_SETTLED" in create("events")[1]
    (tmp_path / "streams.toml").write_text('[streams.all-events]\nsources = ["eu:events"]\n')
    repeats = [f"apply {tmp_path}/streams.toml", "stream undelete all-events"]
    with ThreadPoolExecutor() as pool:
        for output in pool.map(lambda command: us.run(command, succeeds=False), repeats):
            assert "NOT_SETTLED" in output
    eu.nodes[1].start()
    eventually(lambda: create("events")[0] == 200)

    # A link that is down fails every request for an unconfirmed source, and none for a confirmed one.
    eu.kill()
    eventually(lambda: create("events")[0] == 200 and us.link_states() == ["LINK_STATE_DOWN"])
    for _ in range(2):
        assert "NOT_SETTLED" in create("jobs")[1]
    us.run("gateway pause eu")
    eventually(lambda: create("jobs")[0] == 200)
    assert "all-jobs has not confirmed" in us.run("cluster health", succeeds=False)


def test_a_source_that_was_added_during_a_pause_is_confirmed_without_a_request(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("jobs", retention="work-queue")
    us.run("gateway pause eu")
    us.run("stream create archive --source eu:jobs")
    assert "has not confirmed" in us.run("cluster health", succeeds=False)
    us.run("gateway resume eu")
    eventually(lambda: "has not confirmed" not in us.run("cluster health", succeeds=None))
    assert list(eu.client.stream("jobs").proto.copied_by) == ["archive"]


def test_a_hold_belongs_to_the_name_of_its_queue(deployment, tmp_path):
    eu, us = deployment.add("eu"), deployment.add("us")
    queues = ("undeleted", "restored", "recreated")
    for queue in queues:
        eu.client.create_stream(queue, retention="interest")
    eu.run(f"backup run nightly --to {tmp_path}/backup")
    eu.run("stream rm undeleted --yes")
    us.run("stream create archive " + " ".join(f"--source eu:{queue}" for queue in queues))
    us.run("gateway pause eu")
    for queue in queues[1:]:
        eu.run(f"stream rm {queue} --yes")
    eu.run("stream undelete undeleted")
    eu.run(f"backup restore restored --from {tmp_path}/backup")
    eu.client.create_stream("recreated", retention="interest")
    for queue in queues:
        assert list(eu.client.stream(queue).proto.copied_by) == ["archive"], queue
        publish(eu, queue, [queue])
    us.run("gateway resume eu")
    eventually(lambda: sorted(us.payloads("archive")) == sorted(queues))
    eventually(lambda: all(is_empty(eu, queue) for queue in queues))


def test_a_confirmed_hold_survives_a_forced_promotion_of_the_standby(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "jobs", retention="work-queue")
    eu.client.create_consumer("jobs", "workers")
    ap = deployment.add("ap")
    ap.run("gateway pause us")
    ap.run("stream create archive --source eu:jobs")
    deployment.lose(eu)
    us.run("mirror promote jobs --force --yes")
    jobs = us.client.stream("jobs").proto
    assert [*jobs.copied_by, *jobs.awaited_copies] == ["archive"]
