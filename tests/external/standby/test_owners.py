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


def assert_ticks(client, stream="jobs"):
    """Waits for two more deliveries of a schedule."""

    def deliveries():
        return sum(one.messages for one in client.subjects(stream, "jobs.ticks"))

    count = deliveries()
    eventually(lambda: deliveries() >= count + 2)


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


def test_a_namesake_is_not_a_copy_of_a_source(regions, tmp_path):
    eu, us = regions
    us.run("stream create events")
    eu.run("stream create events")
    eu.protect(us)
    with close(eu, tmp_path), create_user(eu, tmp_path, "bob", "read events", "manage copy") as bob:
        eu.run("stream create copy --source us:events")
        eu.key_file = tmp_path / "bob"
        assert "operate" in eu.run("stream adopt copy", succeeds=False)
        bob.update_stream("copy", sources=[Source("events")])
        assert "bob owns source events" in eu.run("stream info copy")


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


def test_neither_a_promotion_nor_a_restore_resumes_a_paused_schedule(regions, tmp_path):
    eu, us = regions
    eu.run("stream create jobs --allow-schedules")
    with (
        close(eu, tmp_path) as admin,
        close(us, tmp_path) as standby,
        create_user(eu, tmp_path, "bob", "publish jobs") as bob,
    ):

        def assert_paused(region, client, stream):
            def deliveries(subject):
                return sum(one.messages for one in client.subjects(stream, subject))

            count, clock = deliveries("jobs.bob"), deliveries("jobs.clock")
            eventually(lambda: deliveries("jobs.clock") >= clock + 2)
            assert deliveries("jobs.bob") == count
            eventually(lambda: f"the schedule jobs.schedule.bob of stream {stream} is paused" in health(region))

        forged = {"Mainstem-Schedule-Owner": "eu/"}
        bob.publish("jobs.schedule.bob", every=1, target="jobs.bob", headers=forged)
        admin.publish("jobs.schedule.clock", every=1, target="jobs.clock")
        eventually(lambda: admin.subjects("jobs", "jobs.bob"))
        assert not admin.get_last("jobs", "jobs.bob").headers
        eu.run("revoke bob publish jobs")
        eu.run(f"backup run nightly --to {tmp_path}/backup")
        eu.run(f"backup restore jobs --from {tmp_path}/backup --as copy --keep-settings")
        assert_paused(eu, admin, "copy")
        eventually(lambda: "jobs.schedule.clock" in us.run("stream subjects jobs", succeeds=None))
        us.run("mirror promote jobs --yes")
        assert_paused(us, standby, "jobs")


def test_neither_a_promotion_nor_a_restore_resumes_the_settings_of_an_operator(regions, tmp_path):
    eu, us = regions
    eu.run("stream create payments")
    with close(eu, tmp_path) as admin, close(us, tmp_path):
        eu.run(f"user create op --role operator --read payments --key-out {tmp_path}/op")
        eu.run("grant op manage,read,publish copy")
        with Client(eu.address, key_file=tmp_path / "op") as operator:
            operator.create_stream("copy", sources=[Source("payments")], allow_schedules=True)
            operator.publish("copy.schedule", every=1, target="copy.ticks")
        eu.run(f"backup run nightly --to {tmp_path}/backup")
        eu.run("revoke op read payments")
        admin.publish("payments", "hidden")

        eu.run(f"backup restore copy --from {tmp_path}/backup --as restored")
        eu.run("stream edit restored --source payments --allow-schedules")
        assert "op owns source payments; PAUSED" in eu.run("stream info restored")
        eventually(lambda: "the schedule copy.schedule of stream restored is paused" in health(eu))
        assert "hidden" not in payloads(admin, "restored")

        eventually(lambda: "eu/op owns source" in us.run("stream info copy", succeeds=None))
        us.run("mirror promote copy --yes")
        eventually(lambda: 'owner "eu/op"' in health(us))


def test_a_removed_owner_stays_paused_after_a_restore_and_an_immediate_promotion(regions, tmp_path):
    eu, us = regions
    eu.run("stream create payments")
    with close(eu, tmp_path) as admin, close(us, tmp_path) as standby:
        eu.run(f"user create op --role admin --key-out {tmp_path}/op")
        with Client(eu.address, key_file=tmp_path / "op") as operator:
            operator.create_stream("copy", sources=[Source("payments")])
        eventually(lambda: "owns source" in us.run("stream info copy", succeeds=None))
        eu.run("user rm op --yes")
        standby.promote_mirror("copy")
        assert "eu/op owns source" in us.run("stream info copy")

        eu.run(f"user create gone --role admin --key-out {tmp_path}/gone")
        with Client(eu.address, key_file=tmp_path / "gone") as operator:
            operator.create_stream("other", sources=[Source("payments")])
        eu.run("user rm gone --yes")
        admin.publish("payments", "hidden")
        eu.run(f"backup run nightly --to {tmp_path}/backup")
        eu.run(f"backup restore other --from {tmp_path}/backup --as restored --keep-settings")
        assert "gone owns source payments; PAUSED" in eu.run("stream info restored")
        assert payloads(admin, "restored") == payloads(standby, "copy") == []


def test_owners_outlast_a_failback_and_the_retirement_of_their_region(regions, tmp_path):
    eu, us = regions
    eu.run("gateway add us --share names,users")
    us.run("gateway add eu --share names,users")
    eu.run("stream create payments")
    with (
        close(eu, tmp_path) as admin,
        close(us, tmp_path) as standby,
        create_user(eu, tmp_path, "bob", "read payments", "manage,read copy*", "publish jobs") as at_home,
        Client(us.address, key_file=tmp_path / "bob") as bob,
    ):
        eu.run("user create carl --no-key --read payments")
        eu.run(f"key create carl --expires 2s --key-out {tmp_path}/carl")
        admin.create_stream("copy")
        admin.create_stream("jobs", allow_schedules=True)
        at_home.create_stream("copy2", sources=[Source("payments")])
        at_home.publish("jobs.schedule", every=1, target="jobs.ticks")
        eventually(lambda: "eu/bob" in us.run("user ls") and len(standby.mirrors()) == 4)
        us.run("region failover --from eu --yes")
        bob.update_stream("copy", sources=[Source("payments")])
        eu.run("region failback --from us --yes --wait 1m")
        admin.publish("payments", "home")
        eventually(lambda: payloads(admin, "copy") == ["home"])
        eu.key_file = tmp_path / "bob"
        assert "bob owns source" in eu.run("stream adopt copy")

        # The namesake has no rights, so the settings must go to `eu-bob`.
        us.run("user create bob --no-key")
        us.run("region failover --from eu --yes")
        us.run(f"backup run nightly --to {tmp_path}/backup")
        us.run(f"backup restore jobs --from {tmp_path}/backup --as restored --keep-settings")
        us.key_file, admin_key = tmp_path / "carl", us.key_file
        eventually(lambda: "expired" in us.run("user whoami", succeeds=None))
        us.key_file = admin_key
        assert "adopted user carl" in us.run("region adopt --from eu --users --yes")
        us.run("gateway rm eu --yes")
        standby.publish("payments", "retired")
        eventually(lambda: payloads(standby, "copy") == ["home", "retired"])
        assert "eu-bob owns source" in us.run("stream info copy")
        assert_ticks(standby)
        us.run("grant eu-bob publish restored")
        assert_ticks(standby, "restored")
        us.run("revoke eu-bob read payments")
        assert "PAUSED" in us.run("stream info copy")
        eventually(lambda: "the right to read payments" in us.run("mirror status copy2", succeeds=None))

        us.run("stream rm payments --now --yes")
        us.run("stream create payments")
        assert "eu-bob owns source payments; PAUSED" in us.run("stream edit copy2 --source payments")


def test_a_restored_source_does_not_run_as_a_namesake(deployment, tmp_path):
    eu, other = deployment.add("eu"), deployment.add("other")
    eu.run("stream create payments")
    with close(eu, tmp_path), create_user(eu, tmp_path, "bob", "read payments", "manage copy") as bob:
        bob.create_stream("copy", sources=[Source("payments")])
    eu.run(f"backup run nightly --to {tmp_path}/backup")
    with close(other, tmp_path):
        other.run("stream create payments")
        other.run("user create bob --no-key --read payments")
        assert "stream adopt copy" in other.run(f"backup restore copy --keep-settings --from {tmp_path}/backup")
        assert "eu/bob owns source payments; PAUSED" in other.run("stream info copy")


def test_a_schedule_keeps_its_owner_in_a_cluster_with_another_name(deployment, tmp_path):
    eu, other = deployment.add("eu"), deployment.add("other")
    eu.run("stream create jobs --allow-schedules")
    with close(eu, tmp_path), create_user(eu, tmp_path, "bob", "publish jobs") as bob:
        bob.publish("jobs.schedule", every=1, target="jobs.ticks")
    eu.run(f"backup run nightly --users --to {tmp_path}/backup")
    with close(other, tmp_path) as admin:
        other.run(f"backup restore jobs --users --keep-settings --from {tmp_path}/backup")
        assert_ticks(admin)


def test_a_source_that_a_failover_renamed_is_still_the_declared_source(deployment, regions, tmp_path):
    eu, us = regions
    eu.run("gateway add us --share names,users")
    us.run("gateway add eu --share names,users")
    eu.run("stream create payments")
    (tmp_path / "copy.toml").write_text('[streams.copy]\nsources = ["payments"]\n')
    with (
        close(eu, tmp_path),
        close(us, tmp_path) as standby,
        create_user(eu, tmp_path, "bob", "read payments", "manage,read copy") as bob,
    ):
        # An edit leaves no declaration of the source for `stream create` to match.
        bob.create_stream("copy")
        bob.update_stream("copy", sources=[Source("payments")])
        eventually(lambda: "eu/bob" in us.run("user ls") and len(standby.mirrors()) == 2)
        us.run("region failover --from eu --yes")
        us.run("stream create copy --source payments")
        assert "0 changes" in us.run(f"apply {tmp_path}/copy.toml")
        assert "eu/bob owns source eu:payments" in us.run("stream edit copy --source payments")
        us.run(f"backup run nightly --users --to {tmp_path}/backup")
        assert "eu/bob owns source us:payments" in us.run("stream edit copy --source us:payments")

    other = deployment.add("other", linked=False)
    with close(other, tmp_path) as admin:
        other.run(f"backup restore --all --users --adopt-users eu --keep-settings --from {tmp_path}/backup")
        assert "eu-bob owns source payments" in other.run("stream info copy")
        admin.publish("payments", "restored")
        eventually(lambda: payloads(admin, "copy") == ["restored"])


def test_a_restored_schedule_does_not_run_as_a_namesake(deployment, regions, tmp_path):
    eu, us = regions
    eu.run("gateway add us --share names,users")
    us.run("gateway add eu --share names,users")
    eu.run("stream create jobs --allow-schedules")
    with close(eu, tmp_path), close(us, tmp_path), create_user(eu, tmp_path, "bob", "publish jobs") as bob:
        bob.publish("jobs.schedule", every=1, target="jobs.ticks")
    us.run("user create bob --no-key --publish jobs")
    eventually(lambda: "eu/bob" in us.run("user ls"))
    eventually(lambda: "jobs.schedule" in us.run("stream subjects jobs", succeeds=None))
    us.run(f"backup run nightly --users --to {tmp_path}/backup")

    deployment.folder = tmp_path / "rebuilt"
    deployment.folder.mkdir()
    rebuilt = deployment.add("eu", linked=False)
    with close(rebuilt, deployment.folder) as admin:
        rebuilt.run(f"backup restore jobs --users --keep-settings --from {tmp_path}/backup")
        eventually(lambda: 'its owner "~eu/bob"' in health(rebuilt))
        assert "~eu/bob" in str(list(admin.get_last("jobs", "jobs.schedule").headers))
        rebuilt.run(f"backup restore --users --adopt-users eu --from {tmp_path}/backup")
        assert_ticks(admin)
        rebuilt.run("user edit eu-bob --disable")
        eventually(lambda: "the schedule jobs.schedule of stream jobs is paused" in health(rebuilt))
