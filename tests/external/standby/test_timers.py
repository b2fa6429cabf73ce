"""A promoted copy expires and delivers messages when its original would have."""

import time

from deployment import create_stream, eventually, holds_within


def test_ignored_ttl_stays_ignored(deployment):
    eu, us = deployment.add("eu"), deployment.add("us")
    eu.run("stream create offers --allow-ttl")
    eu.run("stream create archive --source offers")
    eu.run("stream create recent --source archive --allow-ttl")
    eu.run("pub offers.a kept --ttl 2s")
    eventually(lambda: eu.payloads("archive") == ["kept"])
    eu.run("stream edit archive --allow-ttl=true --yes")
    us.protect(eu)
    us.wait_for_mirror("archive")
    eventually(lambda: us.payloads("archive") == ["kept"])
    # A further copy applies the TTL again.
    eventually(lambda: eu.tail("recent") == 2 and not eu.payloads("recent"))
    us.client.promote_mirror("archive")

    assert not holds_within(1.5, lambda: not us.payloads("archive"))


def test_delivery_during_a_suspension_expires_at_the_writer_too(deployment):
    eu = deployment.add("eu")
    eu.run("stream create jobs --allow-ttl --allow-schedules")
    eu.run("pub jobs.a job --ttl 200ms --delay 2s")
    eu.run("stream edit jobs --allow-ttl=false")
    eventually(lambda: eu.tail("jobs") == 3)
    eu.run("stream edit jobs --allow-ttl=true --yes")

    eventually(lambda: not eu.payloads("jobs"), 10)


def test_suspended_repetition_is_delivered_after_a_promotion(regions):
    eu, us = regions
    create_stream(eu, us, "jobs", allow_schedules=True)
    eu.run("pub jobs report --subject jobs.timer --target jobs.report --every 24h --delay 2s")
    eu.run("stream edit jobs --allow-schedules=false")
    # A promoted copy cannot infer the delivery from the time of a later message.
    time.sleep(4.5)
    eu.client.publish("jobs.other", "other")
    us.client.promote_mirror("jobs")
    us.run("stream edit jobs --allow-schedules=true", succeeds=None)

    eventually(lambda: us.payloads("jobs").count("report") == 2, 10)
