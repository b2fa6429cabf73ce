"""Sources, `republish` and schedules stop when their owner loses the right that they need."""

import json

import pytest

from deployment import eventually
from mainstem import Client, MainstemError, Source


def close(region, folder):
    """Closes a region, and returns a client of its administrator."""
    key_file = folder / f"{region.name}.key"
    region.run(f"user create admin --role admin --key-out {key_file}")
    region.key_file = key_file
    region.run("access close --yes")
    return Client(region.address, key_file=key_file)


def create_user(region, folder, name, *grants):
    region.run(f"user create {name} --key-out {folder / name}")
    for grant in grants:
        region.run(f"grant {name} {grant}")
    return Client(region.address, key_file=folder / name)


def payloads(client, stream):
    return [message.payload.decode() for message in client.read(stream)]


def health(region):
    return region.run("cluster health", succeeds=None)


def test_a_source_pauses_until_an_entitled_user_adopts_it(deployment, tmp_path):
    eu = deployment.add("eu")
    eu.run("stream create payments")
    eu.run("stream create unowned --source payments")
    with (
        close(eu, tmp_path) as admin,
        create_user(eu, tmp_path, "bob", "read payments", "manage,read copy") as bob,
    ):
        bob.create_stream("copy", sources=[Source("payments")])
        admin.publish("payments", "before")
        eventually(lambda: payloads(bob, "copy") == ["before"])
        eu.run("revoke bob read payments")
        admin.publish("payments", "after")
        eventually(lambda: payloads(admin, "unowned") == ["before", "after"])
        eventually(lambda: 'owner "bob" no longer has the right to read payments' in health(eu))
        assert "PAUSED" in eu.run("stream info copy")

        # Neither the former owner nor an edit of other settings resumes it.
        admin.update_stream("copy", description="edited", sources=[Source("payments")])
        eu.key_file, admin_key = tmp_path / "bob", eu.key_file
        assert "payments" in eu.run("stream adopt copy", succeeds=False)
        eu.key_file = admin_key
        assert "PAUSED" in eu.run("stream info copy") and payloads(bob, "copy") == ["before"]
        assert "admin owns source payments" in eu.run("stream adopt copy")
        eventually(lambda: payloads(bob, "copy") == ["before", "after"])


def test_a_promotion_resumes_no_paused_source(regions, tmp_path):
    eu, us = regions
    eu.run("stream create payments")
    with (
        close(eu, tmp_path) as admin,
        close(us, tmp_path) as standby,
        create_user(eu, tmp_path, "bob", "read payments", "manage copy") as bob,
    ):
        bob.create_stream("copy", sources=[Source("payments")])
        admin.create_stream("archive", sources=[Source("payments")])
        eu.run("revoke bob read payments")
        for stream in ("copy", "archive"):
            eventually(lambda stream=stream: "owns source" in us.run(f"stream info {stream}", succeeds=None))
            us.run(f"mirror promote {stream} --yes")
        admin.publish("payments", "after")
        eventually(lambda: payloads(standby, "archive") == ["after"])
        eventually(lambda: 'owner "eu/bob"' in health(us))
        assert payloads(standby, "copy") == []


def test_republish_pauses_while_its_owner_may_not_publish(deployment, tmp_path):
    eu = deployment.add("eu", "--nats-listen", "127.0.0.1:0")
    eu.run("stream create payments")
    grants = ("manage,read,publish own", "publish * --subject payments")
    with close(eu, tmp_path) as admin, create_user(eu, tmp_path, "bob", *grants) as bob:
        bob.create_stream("own", metadata={"nats.config": json.dumps({"republish": [{"dest": "payments"}, 0]})})
        bob.publish("own", "before")
        eventually(lambda: payloads(admin, "payments") == ["before"])
        eu.run("revoke bob publish * --subject payments")
        bob.publish("own", "denied")
        assert "stream own does not republish" in health(eu)
        eu.run("stream adopt own")
        bob.publish("own", "adopted")
        eventually(lambda: "adopted" in payloads(admin, "payments"))
        assert payloads(admin, "payments") == ["before", "adopted"]


def test_a_repeating_schedule_pauses_until_another_user_publishes_it(deployment, tmp_path):
    eu = deployment.add("eu")
    eu.run("stream create jobs --allow-schedules")
    with close(eu, tmp_path) as admin, create_user(eu, tmp_path, "bob", "publish jobs") as bob:

        def deliveries(subject):
            return sum(one.messages for one in admin.subjects("jobs", subject))

        bob.publish("jobs.schedule.bob", every=1, target="jobs.bob")
        admin.publish("jobs.schedule.clock", every=1, target="jobs.clock")
        eventually(lambda: deliveries("jobs.bob") > 0)
        eu.run("revoke bob publish jobs")
        with pytest.raises(MainstemError):
            bob.publish("jobs.bob")
        eventually(lambda: "the schedule jobs.schedule.bob of stream jobs is paused" in health(eu))
        count, clock = deliveries("jobs.bob"), deliveries("jobs.clock")
        eventually(lambda: deliveries("jobs.clock") >= clock + 2)
        assert deliveries("jobs.bob") == count

        admin.publish("jobs.schedule.bob", every=1, target="jobs.bob")
        eventually(lambda: deliveries("jobs.bob") > count and "paused" not in health(eu))
