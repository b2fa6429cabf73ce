"""Generates random requests for one stream. No timer expires during a history, so the seed determines the responses."""

from __future__ import annotations

import random
from typing import Any

from .compare import delivery
from .pair import Pair
from .wire import Request

Config = dict[str, Any]
SECOND = 10**9
HOUR = 3600 * SECOND

KINDS: dict[str, Config] = {
    "limits": {"allow_rollup_hdrs": True, "allow_msg_ttl": True},
    "discard-old": {"max_msgs": 6, "first_seq": 5},
    "discard-new": {"max_msgs": 6, "discard": "new", "max_msg_size": 300},
    "bucket": {"max_msgs_per_subject": 2, "discard": "new", "allow_rollup_hdrs": True, "deny_delete": True},
    "work-queue": {"retention": "workqueue"},
    "interest": {"retention": "interest"},
    "atomic": {"allow_atomic": True},
    "counters": {"allow_msg_counter": True},
    "restricted": {"max_consumers": 1, "consumer_limits": {"max_ack_pending": 500}, "deny_purge": True},
}

# Each has one fault, because the servers validate in different orders.
INVALID_STREAMS: list[Config] = [
    {"name": "other"},
    {"subjects": ["x..y"]},
    {"retention": "unknown"},
    {"max_msgs": "many"},
    {"max_age": -1},
    {"num_replicas": -1},
    {"sealed": True},
    {"discard_new_per_subject": True},
    {"allow_rollup_hdrs": True, "deny_purge": True},
    {"allow_msg_counter": True, "retention": "interest"},
    {"subjects": ["x"], "mirror": {"name": "other"}},
    {"subjects": ["x.>"], "republish": {"src": "x.>", "dest": "x.y.>"}},
]
INVALID_CONSUMERS: list[Config] = [
    {"durable_name": "other"},
    {"ack_policy": "unknown"},
    {"deliver_policy": "by_start_sequence"},
    {"opt_start_seq": 1},
    {"filter_subject": "x", "filter_subjects": ["y"]},
    {"filter_subjects": ["x", ""]},
    {"idle_heartbeat": SECOND},
    {"deliver_subject": "x.*"},
    {"sample_freq": "often"},
    {"priority_policy": "overflow"},
]


class History:
    def __init__(self, pair: Pair, kind: str, seed: int) -> None:
        self.pair, self.kind = pair, kind
        self.rng = random.Random(f"{kind} {seed}")
        self.stream = name = f"{kind}-{seed}"
        self.config: Config = {"name": name, "subjects": [f"{name}.>"], "allow_direct": True, **KINDS[kind]}
        self.config["duplicate_window"] = HOUR
        self.subjects = [f"{name}.{suffix}" for suffix in ("a.x", "a.y", "b.x", "b." + "long" * 240)]
        self.filters = [*self.subjects, *(f"{name}.{suffix}" for suffix in ("a.*", "*.x", "b.>", "unused"))]
        self.consumers: dict[str, Config] = {}
        # The two ack subjects of each unacknowledged delivery, by consumer and stream sequence.
        self.pending: dict[tuple[str, int], tuple[str, str]] = {}
        self.last_sequence = 0
        self.step = 0
        # Part of each message ID, because Mainstem forgets the IDs of purged and deleted messages.
        self.deletions = 0

    def run(self, steps: int) -> None:
        weights = {
            self.publish: 14,
            self.publish_batch: 6 if self.kind == "atomic" else 0.3,
            self.get: 4,
            self.get_batch: 2,
            self.delete_message: 1,
            self.purge: 1,
            self.update_stream: 1.5,
            self.query: 2,
            self.send_invalid: 3,
            self.create_consumer: 3,
            self.update_consumer: 1.5,
            self.reset_consumer: 0.5,
            self.delete_consumer: 0.5,
            self.pull: 7,
            self.ack: 7,
        }
        assert self.pair.api(f"STREAM.CREATE.{self.stream}", self.config)
        for operation in self.rng.choices(list(weights), list(weights.values()), k=steps):
            self.step += 1
            operation()
            self.compare_state()
        assert self.pair.api(f"STREAM.DELETE.{self.stream}")

    def compare_state(self) -> None:
        self.last_sequence = self.pair.converge(f"STREAM.INFO.{self.stream}")["state"]["last_seq"]
        for name in self.consumers:
            self.pair.converge(f"CONSUMER.INFO.{self.stream}.{name}")

    def pick(self, *choices: Config) -> Config:
        return self.rng.choice(choices)

    def sequence(self) -> int:
        return max(1, self.last_sequence + 1 - self.rng.randrange(8))

    def exists(self, sequence: int) -> bool:
        return self.pair.api(f"STREAM.MSG.GET.{self.stream}", {"seq": sequence})

    def filter(self) -> str:
        return self.rng.choice(self.filters)

    def consumer_name(self) -> str:
        return self.rng.choice(["c", "d", "long" * 60])

    def consumer_filters(self) -> Config:
        return self.pick({}, {"filter_subject": self.filter()}, {"filter_subjects": self.rng.sample(self.subjects, 2)})

    def publish(self) -> None:
        rng = self.rng
        body = f"message {self.step}".ljust(rng.choice([0, 0, 0, 400]), "x")
        headers = self.pick(
            *[{"Note": "text"}, {}, {"Nats-Msg-Id": f"{self.deletions}-{rng.randrange(4)}"}] * 3,
            {"Nats-Expected-Stream": rng.choice([self.stream, "other"])},
            {"Nats-Expected-Last-Sequence": str(self.last_sequence + rng.randrange(2))},
            {"Nats-Expected-Last-Subject-Sequence": str(rng.choice([0, self.last_sequence]))},
            {"Nats-Rollup": rng.choice(["sub", "sub", "all", "unknown"])},
            {"Nats-TTL": rng.choice(["1h", "3600", "soon" if "allow_msg_ttl" in self.config else "90m"])},
            {"Nats-Incr": "+1"},
            {"Nats-Schedule": "@every 1h", "Nats-Schedule-Target": f"{self.stream}.target"},
        )
        if self.kind == "counters":
            body, headers = "", self.pick({}, {"Nats-Incr": "one"}, *[{"Nats-Incr": f"{rng.randint(-9, 9):+}"}] * 6)
        elif headers:
            # Avoids a second reason for rejection.
            body = body.rstrip("x")
        if "Nats-Rollup" in headers or self.kind in ("discard-old", "bucket"):
            self.ack_all()
        self.pair.send(Request(rng.choice(self.subjects), body, headers))

    def publish_batch(self) -> None:
        numbers = self.rng.choice([[1], [1, 2], [1, 2, 3, 4], [1, 3], [2]])
        for number in numbers:
            headers = {"Nats-Batch-Id": f"batch{self.step}", "Nats-Batch-Sequence": str(number)}
            if number == 1 and self.rng.random() < 0.3:
                headers["Nats-Expected-Last-Sequence"] = str(self.last_sequence + self.rng.randrange(2))
            if number == numbers[-1]:
                headers["Nats-Batch-Commit"] = "1"
            self.pair.send(Request(self.rng.choice(self.subjects), f"part {self.step}.{number}", headers))

    def get(self) -> None:
        body = self.pick(
            {"seq": self.sequence()},
            {"last_by_subj": self.filter()},
            {"seq": self.sequence(), "next_by_subj": self.filter()},
            self.pick({}, {"seq": 1, "last_by_subj": self.filter()}),
        )
        self.pair.send(Request(f"$JS.API.{self.rng.choice(['STREAM.MSG', 'DIRECT'])}.GET.{self.stream}", body))

    def get_batch(self) -> None:
        body = self.pick(
            {"seq": self.sequence(), "batch": self.rng.randint(2, 5), "next_by_subj": self.filter()},
            {"multi_last": [self.filter()]},
        )
        self.pair.send(Request(f"$JS.API.DIRECT.GET.{self.stream}", body, responses=10))

    def delete_message(self) -> None:
        self.deletions += 1
        self.ack_all()
        sequence = self.sequence()
        if sequence > self.last_sequence or self.exists(sequence):
            self.pair.api(f"STREAM.MSG.DELETE.{self.stream}", {"seq": sequence, "no_erase": True})

    def purge(self) -> None:
        self.deletions += 1
        self.ack_all()
        bound = self.pick({}, {"seq": self.sequence()}, {"keep": self.rng.randint(1, 4)}, {"seq": 2, "keep": 1})
        self.pair.api(f"STREAM.PURGE.{self.stream}", bound | self.pick({}, {"filter": self.filter()}))

    def update_stream(self) -> None:
        self.ack_all()
        change = self.pick({"description": str(self.step)}, {"metadata": {"step": str(self.step)}}, {"max_age": HOUR})
        for limit in ("max_msgs", "max_msgs_per_subject"):
            if limit in self.config:
                change[limit] = self.rng.randint(1, 2 * KINDS[self.kind][limit])
        operation = self.rng.choice(["UPDATE", "UPDATE", "CREATE"])
        if self.pair.api(f"STREAM.{operation}.{self.stream}", self.config | change):
            self.config |= change

    def query(self) -> None:
        queries: list[tuple[str, object]] = [
            (f"STREAM.INFO.{self.stream}", {"subjects_filter": self.filter()}),
            # nats-server lists sequence 0 as deleted in a new stream.
            (f"STREAM.INFO.{self.stream}", {"deleted_details": self.last_sequence >= self.config.get("first_seq", 1)}),
            ("STREAM.NAMES", {"subject": self.filter()}),
            ("STREAM.LIST", {"subject": self.filter()}),
            (f"CONSUMER.NAMES.{self.stream}", ""),
            (f"CONSUMER.LIST.{self.stream}", ""),
            (f"CONSUMER.INFO.{self.stream}.{self.consumer_name()}", ""),
        ]
        self.pair.api(*self.rng.choice(queries))

    def send_invalid(self) -> None:
        stream = {"name": "invalid"} | self.pick(*INVALID_STREAMS, {"subjects": [self.filter()]})
        consumer = {"durable_name": "invalid", "ack_policy": "explicit"} | self.pick(*INVALID_CONSUMERS)
        requests: list[tuple[str, object]] = [
            ("STREAM.CREATE.invalid", stream),
            (f"STREAM.{self.rng.choice(['INFO', 'UPDATE', 'PURGE', 'MSG.GET', 'MSG.DELETE'])}.{self.stream}", "{"),
            (f"{self.rng.choice(['STREAM.INFO', 'STREAM.DELETE', 'STREAM.PURGE', 'CONSUMER.NAMES'])}.missing", ""),
            (f"CONSUMER.CREATE.{self.stream}.invalid", {"stream_name": self.stream, "config": consumer}),
        ]
        assert not self.pair.api(*self.rng.choices(requests, [3, 1, 1, 3])[0])

    def put_consumer(self, name: str, config: Config, action: str) -> None:
        body = {"stream_name": self.stream, "config": config, "action": action, "pedantic": self.rng.random() < 0.1}
        if self.pair.api(f"CONSUMER.CREATE.{self.stream}.{name}", body):
            self.consumers[name] = config

    def create_consumer(self) -> None:
        name = self.consumer_name()
        config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": HOUR, **self.consumer_filters()}
        config |= self.pick(
            {},
            {"max_ack_pending": self.rng.choice([400, 600])},
            {"max_batch": 2},
            {"headers_only": True},
            {"sample_freq": "50%"},
            {"priority_policy": "overflow", "priority_groups": ["g"]},
        )
        if "retention" not in self.config:
            config |= self.pick({}, {}, {"ack_policy": "all"})
            config |= self.pick(
                {},
                {"deliver_policy": self.rng.choice(["new", "last"]) if self.exists(self.last_sequence) else "new"},
                {"deliver_policy": "by_start_sequence", "opt_start_seq": self.sequence()},
            )
        self.put_consumer(name, config, "create")

    def update_consumer(self) -> None:
        name = self.consumer_name()
        config = self.consumers.get(name, {"durable_name": name, "ack_policy": "explicit"})
        if name in self.consumers and self.has_same_position(name):
            self.ack_all()
            # nats-server 2.15.1 stops counting new messages for a consumer whose filters are all removed.
            filters = self.consumer_filters() or {"filter_subject": f"{self.stream}.>"}
            config = {key: value for key, value in config.items() if "filter" not in key} | filters
        else:
            config = config | self.pick({"description": "text"}, {"ack_wait": 2 * HOUR}, {"max_batch": 3})
        self.put_consumer(name, config, "update")

    def has_same_position(self, name: str) -> bool:
        """Returns whether a filter edit applies from the same sequence on both servers."""
        info = self.pair.converge(f"CONSUMER.INFO.{self.stream}.{name}")
        is_at_end = info["delivered"]["stream_seq"] == self.last_sequence and self.kind != "work-queue"
        return is_at_end or not any("filter" in key for key in self.consumers[name])

    def reset_consumer(self) -> None:
        if self.consumers:
            name = self.rng.choice(list(self.consumers))
            if self.pair.api(f"CONSUMER.RESET.{self.stream}.{name}", self.pick({}, {"seq": self.sequence()})):
                self.forget_deliveries(name)

    def delete_consumer(self) -> None:
        name = self.consumer_name()
        if self.pair.api(f"CONSUMER.DELETE.{self.stream}.{name}"):
            del self.consumers[name]
            self.forget_deliveries(name)

    def forget_deliveries(self, name: str, up_to: float = float("inf")) -> None:
        self.pending = {key: acks for key, acks in self.pending.items() if key[0] != name or key[1] > up_to}

    def pull(self) -> None:
        if self.consumers:
            self.pull_from(self.rng.choice(list(self.consumers)), self.rng.randint(1, 4), {"no_wait": True})

    def pull_from(self, name: str, batch: int, options: Config) -> None:
        body = {"batch": batch, **options}
        if "priority_groups" in self.consumers[name]:
            body["group"] = "g"
        request = Request(f"$JS.API.CONSUMER.MSG.NEXT.{self.stream}.{name}", body, responses=batch)
        for expected, actual in self.pair.send(request):
            if expected.reply:
                self.pending[name, int(delivery(expected.reply)["stream_seq"])] = (expected.reply, actual.reply)

    def ack(self) -> None:
        if self.pending:
            name, sequence = self.rng.choice(list(self.pending))
            body = self.rng.choice(["", "+ACK", "-NAK", "+WPI", "+TERM"])
            is_redelivered = delivery(self.pending[name, sequence][0])["count"] != "1"
            # After a cumulative ack of a redelivery, nats-server ignores the acks of earlier deliveries.
            if body != "-NAK" or not (is_redelivered or self.consumers[name]["ack_policy"] == "all"):
                self.send_ack(name, sequence, body)

    def ack_all(self) -> None:
        """Precedes deletions, because the servers release a deleted message's pending ack at different times."""
        while self.pending:
            self.send_ack(*min(self.pending), "+ACK")
            self.compare_state()

    def send_ack(self, name: str, sequence: int, body: str) -> None:
        expected, actual = self.pending[name, sequence]
        self.pair.send(Request(expected, body), Request(actual, body))
        if body == "-NAK":
            self.pull_from(name, 1, {"expires": 10 * SECOND})
        elif body != "+WPI":
            del self.pending[name, sequence]
            if self.consumers[name]["ack_policy"] == "all":
                self.forget_deliveries(name, sequence)
