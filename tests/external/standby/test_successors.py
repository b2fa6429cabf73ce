"""A successor has no side effects until it is live, and its publishers and copies notice only a delay."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import nats

from deployment import create_stream, eventually
from servers import ANY_PORT


def numbers(start, end):
    return [str(number) for number in range(start, end)]


def publish(region, payloads):
    for payload in payloads:
        region.client.publish(f"events.{int(payload) % 3}", payload)


def problems(region, stream):
    return [source.get("problem", "") for source in region.call("GatewayService/ListMirrors", name=stream)["sources"]]


def stored(region, stream):
    return sorted(region.payloads(stream), key=int)


def test_publishers_and_subscribers_see_each_message_once(deployment):
    eu = deployment.add("eu", "--nats-listen", ANY_PORT)
    republish = {"source": "events.>", "destination": "seen.>"}
    eu.call("StreamService/CreateStream", spec={"name": "events", "subjects": ["events.>"], "republish": republish})
    eu.client.create_stream("seen")
    publish(eu, numbers(0, 20))
    has_moved = threading.Event()

    def publish_without_retries():
        sent = []
        while not has_moved.wait(0.005):
            sent.append(f"http{len(sent)}")
            status, body = eu.http("POST", "/v1/pub/events.http", sent[-1])
            # A slow switch outlasts the server's wait.
            if status != 200:
                assert "did_not_happen" in body
                sent.pop()
        return sent

    async def publish_without_acks():
        sent = []
        async with await nats.connect(eu.nodes[0].nats) as connection:
            while not has_moved.is_set():
                sent.append(f"nats{len(sent)}")
                await connection.publish("events.nats", sent[-1].encode())
                await asyncio.sleep(0.002)
            await connection.flush()
        return sent

    def read(stream):
        return [message.payload.decode() for message in eu.client.read(stream)]

    with ThreadPoolExecutor() as pool:
        publishers = [pool.submit(publish_without_retries), pool.submit(asyncio.run, publish_without_acks())]
        try:
            eu.run("stream successor events events-v2 --shards 2")
        finally:
            has_moved.set()
        by_http, by_nats = (publisher.result() for publisher in publishers)
    publish(eu, ["20"])
    expected = sorted(numbers(0, 21) + by_http + by_nats)
    eventually(lambda: sorted(read("events-v2")) == sorted(read("seen")) == expected)
    assert [payload for payload in read("events-v2") if payload.startswith("http")] == by_http


def test_an_interrupted_switch_delays_publishes_until_it_is_repeated(deployment):
    eu = deployment.add("eu")
    old = eu.client.create_stream("events", subjects=["events.>"]).proto
    publish(eu, ["0"])
    # This is the state that a command leaves if it is killed during the switch.
    spec = {"name": "next", "subjects": ["next-retired"], "sources": [{"stream": "events"}]}
    spec["metadata"] = {"mainstem.successor-of": f"{old.stream_id} events.>"}
    eu.call("StreamService/CreateStream", spec=spec)
    eu.call("StreamService/UpdateStream", spec={"name": "next"}, updateMask="takeSubjects")
    eu.run("stream create archive --source next")
    _, body = eu.http("POST", "/v1/pub/events.1", "early")
    assert "did_not_happen" in body
    assert "repeat `mainstem stream successor`" in body
    eventually(lambda: problems(eu, "archive") == ["the source is an unfinished successor"])
    assert "repeat `mainstem stream successor events next`" in eu.run("cluster health", succeeds=False)

    eu.run("stream successor events next")
    publish(eu, ["1"])
    eventually(lambda: eu.payloads("next") == eu.payloads("archive") == ["0", "1"])


def test_copies_report_the_successor_and_continue_in_it(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.client.create_stream("events", shards=2)
    publish(eu, numbers(0, 10))
    for region, name, source in [(eu, "near", "events"), (eu, "both", "events"), (us, "far", "eu:events")]:
        region.run(f"stream create {name} --source {source}")
    us.run("stream create lagging --source eu:events --shards 2")
    eventually(lambda: stored(us, "lagging") == numbers(0, 10))
    us.client.update_stream("lagging", sources=[])
    publish(eu, numbers(10, 20))

    eu.run("stream successor events next --shards 3")
    publish(eu, numbers(20, 30))
    for region, name in [(eu, "near"), (us, "far")]:
        eventually(lambda region=region, name=name: "has a successor" in problems(region, name)[0])
    assert "has a successor" in eu.run("cluster health", succeeds=False)
    eu.run("stream edit both --source events --source next")
    eventually(lambda: stored(eu, "both") == numbers(0, 30))

    eu.run("stream rm events --now --yes")
    eu.run("stream edit near --source next")
    eu.run("stream create fresh --source next")
    us.run("stream edit far --source eu:next")
    us.run("stream edit lagging --source eu:next")
    for region, name in [(eu, "near"), (eu, "fresh"), (us, "far"), (us, "lagging")]:
        eventually(lambda region=region, name=name: stored(region, name) == numbers(0, 30))


def test_a_copy_can_skip_a_successor(deployment):
    eu = deployment.add("eu")
    eu.run("stream create events")
    eu.run("stream create archive --source events")
    publish(eu, numbers(0, 3))
    eu.run("stream successor events second --shards 2")
    publish(eu, numbers(3, 6))
    eu.run("stream successor second third --shards 3")
    publish(eu, numbers(6, 9))
    eu.run("stream edit archive --source third")
    eventually(lambda: stored(eu, "archive") == numbers(0, 9))


def test_removing_a_source_whose_backlog_is_not_in_its_successor_needs_confirmation(deployment):
    eu = deployment.add("eu")
    eu.run("stream create events --retention interest")
    eu.run("stream create archive --source events --max-messages 1 --discard new")
    publish(eu, ["0"])
    eventually(lambda: eu.payloads("archive") == ["0"])
    publish(eu, ["1"])
    eu.run("stream successor events next")
    publish(eu, ["2"])
    assert "uncopied backlog" in eu.run("stream edit archive --source next --max-messages none", succeeds=False)
    eu.run("stream edit archive --source events --source next --max-messages none")
    eventually(lambda: stored(eu, "archive") == numbers(0, 3))
    eventually(lambda: any("has a successor" in problem for problem in problems(eu, "archive")))
    eu.run("stream edit archive --source next")


def test_removing_a_source_that_can_still_deliver_schedules_needs_confirmation(deployment):
    eu = deployment.add("eu")
    eu.run("stream create events --allow-schedules")
    eu.run("stream create archive --source events")
    eu.run("stream successor events next")
    eventually(lambda: "until its scheduled messages" in problems(eu, "archive")[0])
    assert "scheduled messages" in eu.run("stream edit archive --source next", succeeds=False)
    eu.run("stream edit archive --source next --yes")


def test_the_successor_of_a_queue_keeps_its_messages_for_the_copies(deployment):
    eu = deployment.add("eu")
    eu.run("stream create events --retention interest")
    eu.run("stream create archive --source events")
    publish(eu, ["0"])
    eu.run("stream successor events next")
    publish(eu, ["1"])
    eventually(lambda: "has a successor" in problems(eu, "archive")[0])
    eu.run("stream edit archive --source next")
    eventually(lambda: eu.payloads("archive") == ["0", "1"])
    eventually(lambda: eu.client.stream("next").messages == 0)


def test_the_successor_of_a_queue_waits_for_each_source(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.run("stream create events --retention interest")
    eu.run("stream create archive")

    def copy(*streams):
        sources = [{"stream": stream, "filter": f"events.{index}"} for index, stream in enumerate(streams)]
        eu.call("StreamService/UpdateStream", spec={"name": "archive", "sources": sources}, updateMask="sources")

    copy("events", "events")
    us.run("stream create archive --source eu:events")
    eu.run("stream successor events next")
    publish(eu, numbers(0, 3))
    copy("next", "events")
    eventually(lambda: stored(eu, "archive") == ["0"])
    assert list(eu.client.stream("next").proto.awaited_copies) == ["archive", "archive"]
    copy("next", "next")
    eventually(lambda: stored(eu, "archive") == ["0", "1"])
    assert "next keeps its acknowledged messages for archive" in eu.run("cluster health", succeeds=False)
    assert "archive has not copied yet" in eu.run("stream rm next", succeeds=False)
    us.run("stream edit archive --source eu:next --yes")
    eventually(lambda: stored(us, "archive") == numbers(0, 3))
    eventually(lambda: eu.client.stream("next").messages == 0)


def test_the_successor_of_a_queue_still_waits_after_a_failover(regions):
    eu, us = regions
    eu.run("stream create events --retention work-queue")
    eu.client.create_consumer("events", "workers")
    eu.run("stream create archive --source events")
    eu.run("stream successor events next")
    publish(eu, ["0"])
    for name in ("events", "archive", "next"):
        us.wait_for_mirror(name)
    us.run("region failover --from eu --yes")
    assert json.loads(us.run("stream info next --format json"))["awaited_copies"] == ["archive"]
    assert us.finish_jobs("next", "workers", 1) == ["0"]
    us.run("stream edit archive --source next")
    eventually(lambda: us.payloads("archive") == ["0"])
    eventually(lambda: us.client.stream("next").messages == 0)


def test_a_new_mirror_of_a_successor_waits_from_the_start(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.run("stream create events --retention interest")
    eu.run("stream create archive --source events")
    eu.run("stream successor events next")
    us.run("mirror create next --from eu")
    assert list(us.client.stream("next").proto.awaited_copies) == ["archive"]


def test_replacing_an_unreachable_queue_needs_confirmation(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.run("stream create events --retention interest")
    us.run("stream create archive --source eu:events")
    us.run("gateway pause eu")
    publish(eu, ["0"])
    eu.run("stream successor events next")
    assert "uncopied backlog" in us.run("stream edit archive --source eu:next", succeeds=False)


def test_a_successor_keeps_an_operators_edit_of_a_declared_setting(deployment):
    eu = deployment.add("eu")
    eu.client.ensure_stream("events", subjects=["events.>"], description="declared")
    eu.client.update_stream("events", description="edited")
    eu.run("stream successor events next")
    assert eu.client.ensure_stream("next", subjects=["events.>"], description="declared").description == "edited"


def test_a_successor_is_live_in_its_standby(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "events")
    publish(eu, ["0"])
    eu.run("stream successor events next")
    publish(eu, ["1"])
    deployment.lose(eu)
    us.fail_over(eu)
    publish(us, ["2"])
    assert us.payloads("next") == numbers(0, 3)


def test_a_repeated_command_keeps_a_successor_that_was_live(deployment):
    eu = deployment.add("eu")
    old = eu.client.create_stream("events", subjects=["events.>"]).proto
    publish(eu, ["0"])
    eu.run("stream successor events next")
    publish(eu, ["1"])
    # This is the state of a promoted mirror that has the message, but has missed the end of the move.
    spec = {"name": "next", "metadata": {"mainstem.successor-of": f"{old.stream_id} events.>"}}
    eu.call("StreamService/UpdateStream", spec=spec, updateMask="metadata")
    eu.run("stream successor events next")
    publish(eu, ["2"])
    assert eu.payloads("next") == numbers(0, 3)


def test_a_copy_of_both_streams_skips_nothing_that_its_other_source_has_not_copied(deployment):
    eu = deployment.add("eu")
    eu.run("stream create events")
    eu.run("stream create archive --source events --max-messages 2 --discard new")
    publish(eu, numbers(0, 2))
    eventually(lambda: eu.payloads("archive") == numbers(0, 2))
    publish(eu, numbers(2, 5))
    eu.run("stream successor events next")
    eu.run("stream edit archive --source events --source next")
    eventually(lambda: any("predecessor" in problem for problem in problems(eu, "archive")))
    eu.run("stream edit archive --source next --max-messages none")
    eventually(lambda: eu.payloads("archive") == numbers(0, 5))


def test_a_restored_unfinished_successor_accepts_publishes(deployment, tmp_path):
    eu = deployment.add("eu")
    old = eu.client.create_stream("events").proto
    spec = {
        "name": "next",
        "subjects": ["next-retired"],
        "metadata": {"mainstem.successor-of": f"{old.stream_id} events"},
    }
    eu.call("StreamService/CreateStream", spec=spec)
    eu.run(f"backup run b --stream next --to {tmp_path}/backup")
    eu.run(f"backup restore next --as copy --from {tmp_path}/backup")
    assert eu.http("POST", "/v1/pub/copy", "x")[0] == 200
