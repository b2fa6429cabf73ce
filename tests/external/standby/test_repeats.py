"""A repeated declaration does not report success for a change that a failover would undo."""

from concurrent.futures import ThreadPoolExecutor

from deployment import create_bucket, create_stream, eventually
from kafka_producer import KafkaProducer
from servers import ANY_PORT

FILES = {
    "limits": '[streams.limits]\nmax-age = "24h"\n',
    "filters": '[consumers.filters.billing]\nfilters = ["filters.>"]\n',
}


def test_apply_fails_until_the_standby_has_the_edits(deployment, regions, tmp_path):
    eu, us = regions
    for name, text in FILES.items():
        create_stream(eu, us, name, max_age=600)
        (tmp_path / name).write_text(text)
    eu.client.create_consumer("filters", "billing", filters=["filters.a"])
    commands = [f"apply {tmp_path / name} --yes" for name in FILES]
    deployment.feed(eu, us).set(held=True)
    with ThreadPoolExecutor() as pool:
        outputs = [pool.submit(eu.run, command, succeeds=False) for command in commands]
        eventually(lambda: eu.spec("limits").limits.max_age_us > 600_000_000)
        eventually(lambda: eu.client.consumer_info("filters", "billing").proto.revision > 1)
        outputs += [pool.submit(eu.run, command, succeeds=False) for command in commands]
        assert all("NOT_SETTLED" in output.result() for output in outputs)

    deployment.feed(eu, us).set()
    for command in commands:
        eventually(lambda command=command: "NOT_SETTLED" not in eu.run(command, succeeds=None))
        assert "0 changes" in eu.run(command)


def test_kafka_edit_fails_until_the_standby_has_it(deployment):
    eu, us = deployment.add("eu", "--kafka-listen", ANY_PORT), deployment.add("us")
    us.protect(eu)
    create_stream(eu, us, "orders", max_age=600)
    client = KafkaProducer(eu.nodes[0].kafka, "orders")

    def is_accepted():
        return client.configure("retention.ms", "86400000") == 0

    deployment.feed(eu, us).set(held=True)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(is_accepted)
        eventually(lambda: eu.spec("orders").limits.max_age_us > 600_000_000)
        assert not is_accepted()
        assert not first.result()

    deployment.feed(eu, us).set()
    eventually(is_accepted)
    assert us.spec("orders").limits == eu.spec("orders").limits


def test_repeated_edit_of_the_history_fails(deployment, regions):
    eu, us = regions
    create_bucket(eu, us, "state").put("key", "value")
    deployment.lose(us)
    for _ in range(2):
        assert "NOT_SETTLED" in eu.run("kv edit state --history 5", succeeds=False)


def test_deletion_does_not_confirm_an_edit_of_a_consumer(deployment, regions):
    eu, us = regions
    create_stream(eu, us, "orders")
    eu.client.create_consumer("orders", "billing")
    # This edit succeeds only when the standby has the consumer.
    eventually(lambda: eu.client.update_consumer("orders", "billing", max_deliver=4))
    deployment.feed(eu, us).set(held=True)
    with ThreadPoolExecutor() as pool:
        edit = pool.submit(eu.run, "consumer edit orders billing --max-deliver 5", succeeds=False)
        eventually(lambda: eu.client.consumer_info("orders", "billing").max_deliver == 5, interval=0.02)
        eu.client.delete_consumer("orders", "billing")
        assert "NOT_SETTLED" in edit.result()
