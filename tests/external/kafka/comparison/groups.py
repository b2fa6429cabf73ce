"""Operations on groups, in addition to those on topics."""

from dataclasses import dataclass

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient
from kafka.protocol.consumer.metadata import ConsumerProtocolAssignment, ConsumerProtocolSubscription

from servers import until
from support import consumer

from .topics import TIMEOUT_MS, Filler, Topics, failure
from .wire import TIMEOUT, Connection, error_name

STARTING = {"COORDINATOR_NOT_AVAILABLE", "COORDINATOR_LOAD_IN_PROGRESS", "NOT_COORDINATOR"}


@dataclass
class Member:
    """A member of a classic group. It has its own connection, because a join blocks until the rebalance ends."""

    connection: Connection
    instance: str | None = None
    id: str = ""
    generation: int = -1
    pending_join: object = None


class Client(Topics):
    def __init__(self, address, prefix):
        super().__init__(address, prefix)
        self._members, self._consumers, self._found = {}, {}, set()

    def group_id(self, group):
        """Finds the coordinator before the first use of a group, as a client does. That can start the coordinator."""
        name = self.name(group)

        def is_ready():
            found = self.call("FindCoordinator", key=name)
            [fetched] = self.call("OffsetFetch", groups=[{"group_id": name, "topics": []}]).groups
            return not {error_name(found.error_code), error_name(fetched.error_code)} & STARTING

        if name not in self._found:
            until(is_ready)
            self._found.add(name)
        return name

    def commit(self, group, topic, partition, offset, metadata="", member=None, lag=0, epoch=-1):
        """Commits as an administrator, or as a member whose generation is `lag` behind."""
        sender = self._identity(member, lag) if member else {"generation_id": -1, "member_id": ""}
        sender["generation_id_or_member_epoch"] = sender.pop("generation_id")
        entry = {"partition_index": partition, "committed_offset": offset, "committed_leader_epoch": epoch}
        entry["committed_metadata"] = "x" * metadata.size if isinstance(metadata, Filler) else metadata
        topics = [{"name": self.name(topic), "partitions": [entry]}]
        response = self.call("OffsetCommit", group_id=self.group_id(group), topics=topics, **sender)
        return failure(response.topics[0].partitions[0].error_code)

    def committed(self, group, topic=None, partitions=()):
        topics = topic and [{"name": self.name(topic), "partition_indexes": list(partitions)}]
        request = {"group_id": self.group_id(group), "topics": topics}
        [response] = self.call("OffsetFetch", groups=[request]).groups
        found = {}
        for name, one in ((self.short(each.name), one) for each in response.topics for one in each.partitions):
            metadata = len(one.metadata) if len(one.metadata or "") > 60 else one.metadata
            entry = error_name(one.error_code) if one.error_code else [one.committed_offset, metadata]
            found[f"{name}/{one.partition_index}"] = entry
            if one.committed_leader_epoch != -1:
                found[f"{name}/{one.partition_index} epoch"] = one.committed_leader_epoch
        return failure(response.error_code) or found

    def delete_offset(self, group, topic, partition):
        topics = [{"name": self.name(topic), "partitions": [{"partition_index": partition}]}]
        response = self.call("OffsetDelete", group_id=self.group_id(group), topics=topics)
        return failure(response.error_code or response.topics[0].partitions[0].error_code)

    def delete_group(self, group):
        return failure(self.call("DeleteGroups", groups_names=[self.group_id(group)]).results[0].error_code)

    def list_groups(self):
        response = self.call("ListGroups", states_filter=[], types_filter=[])
        groups = (one for one in response.groups if one.group_id.startswith(self.prefix))
        found = {self.short(one.group_id): [one.group_state, one.group_type, one.protocol_type] for one in groups}
        return failure(response.error_code) or found

    def describe_group(self, group):
        [one] = self.call("DescribeGroups", groups=[self.group_id(group)]).groups
        names = {member.id: name for name, member in self._members.items()}
        found = {"state": one.group_state, "type": one.protocol_type, "protocol": one.protocol_data}
        for member in one.members:
            sizes = [len(member.member_metadata), len(member.member_assignment)]
            found[names.get(member.member_id, "unknown")] = [member.group_instance_id, member.client_id, *sizes]
        return failure(one.error_code) or found

    def join(self, group, member, instance=None):
        """Starts the join of a new member of topic `t`, and returns when the group includes it."""
        joining = self._members[member] = Member(self.connect(), instance)
        found = {}
        if not instance:
            response = self._send_join(group, joining)()
            found, joining.id = failure(response.error_code), response.member_id
        joining.pending_join = self._send_join(group, joining)

        def is_included():
            [described] = self.call("DescribeGroups", groups=[self.group_id(group)]).groups
            return any(
                one.group_instance_id == instance if instance else one.member_id == joining.id
                for one in described.members
            )

        until(is_included)
        return found

    def try_join(self, group, **fields):
        """Sends a join that the coordinator rejects immediately."""
        member = Member(self.connect())
        response = self._send_join(group, member, **fields)()
        if error_name(response.error_code) == "MEMBER_ID_REQUIRED":
            member.id = response.member_id
            response = self._send_join(group, member, **fields)()
        return failure(response.error_code)

    def rebalance(self, group, members):
        """Completes the joins, and assigns one partition to each member. Kafka's choice of the leader is random."""
        joining = {name: self._members[name] for name in members}
        pending = {name: one.pending_join or self._send_join(group, one) for name, one in joining.items()}
        responses, found = {name: receive() for name, receive in pending.items()}, {}
        for name, response in responses.items():
            member = joining[name]
            member.id, member.generation, member.pending_join = response.member_id, response.generation_id, None
            found[name] = failure(response.error_code).get("error") or [response.generation_id, response.protocol_name]
        found["members sent"] = sorted(len(response.members) for response in responses.values())
        assignments = {one.id: self._assignment(index) for index, one in enumerate(joining.values())}
        plan = [{"member_id": member_id, "assignment": data} for member_id, data in assignments.items()]
        for name in sorted(members, key=lambda name: responses[name].leader != joining[name].id):
            fields = {"protocol_type": "consumer", "protocol_name": "range", **self._identity(name)}
            fields["assignments"] = plan if responses[name].leader == joining[name].id else []
            response = self.call("SyncGroup", group_id=self.group_id(group), **fields)
            is_assigned = response.assignment == assignments[joining[name].id]
            found[f"{name} assigned"] = failure(response.error_code).get("error") or is_assigned
        return found

    def heartbeat(self, group, member, lag=0):
        return failure(self.call("Heartbeat", group_id=self.group_id(group), **self._identity(member, lag)).error_code)

    def leave(self, group, member):
        identity = self._identity(member)
        del identity["generation_id"]
        response = self.call("LeaveGroup", group_id=self.group_id(group), members=[identity])
        return failure(response.error_code or response.members[0].error_code)

    def consume(self, group, topic, partitions, protocol, reset):
        """Joins with librdkafka, reads all partitions to their ends, and commits. The consumer stays in the group."""
        conf = {"group.protocol": protocol, "auto.offset.reset": reset, "enable.partition.eof": True}
        reader = self.enter_context(consumer({"bootstrap.servers": self.address, **conf}, self.group_id(group)))
        self._consumers[group] = reader
        reader.subscribe([self.name(topic)])
        offsets, ended = {index: [] for index in range(partitions)}, set()
        while len(ended) < partitions:
            message = reader.poll(TIMEOUT)
            if not message.error():
                offsets[message.partition()].append(message.offset())
            elif message.error().code() == KafkaError._PARTITION_EOF:
                ended.add(message.partition())
            else:
                return {"error": message.error().name()}
        if any(offsets.values()):
            reader.commit(asynchronous=False)
        return {f"{topic}/{index}": received for index, received in offsets.items()}

    def describe_consumers(self, group):
        admin = AdminClient({"bootstrap.servers": self.address})
        [future] = admin.describe_consumer_groups([self.group_id(group)], request_timeout=TIMEOUT).values()
        one = future.result(TIMEOUT)
        members = [sorted(part.partition for part in member.assignment.topic_partitions) for member in one.members]
        found = {"state": one.state.name, "type": one.type.name, "simple": one.is_simple_consumer_group}
        return found | {"assignor": one.partition_assignor, "members": members}

    def close_consumer(self, group):
        self._consumers.pop(group).close()
        return {}

    def _identity(self, name, lag=0):
        member = self._members.get(name) or Member(self.connection, id=name, generation=1)
        return {"generation_id": member.generation - lag, "member_id": member.id, "group_instance_id": member.instance}

    def _send_join(self, group, member, protocol="range", **fields):
        subscription = ConsumerProtocolSubscription(version=0, topics=[self.name("t")], user_data=b"").encode()
        request = {
            "group_id": self.group_id(group),
            "session_timeout_ms": TIMEOUT_MS,
            "rebalance_timeout_ms": TIMEOUT_MS,
            "member_id": member.id,
            "group_instance_id": member.instance,
            "protocol_type": "consumer",
            "protocols": [{"name": protocol, "metadata": bytes(subscription)}] if protocol else [],
        }
        return member.connection.send("JoinGroup", **request | fields)

    def _assignment(self, partition):
        assigned = [(self.name("t"), [partition])]
        return bytes(ConsumerProtocolAssignment(version=0, assigned_partitions=assigned, user_data=b"").encode())
