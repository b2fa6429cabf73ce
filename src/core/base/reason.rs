//! The error reasons that the server can return. The tables in `docs/reference/errors.md` are generated from this list,
//! which must stay sorted.

use super::RetryClass;

/// The broad category of an error, which each frontend maps to a status of its own protocol.
///
/// The names and numbers are those of `google.rpc.Code`. Public messages carry the number, so it must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Code {
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// The machine-readable part of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reason {
    /// The stable identifier, sent as the `reason` of `google.rpc.ErrorInfo`.
    pub word: &'static str,
    pub code: Code,
    /// The default retry class, which tells a client whether it can safely retry the request.
    pub retry: RetryClass,
    /// An alternative retry class that individual errors may use.
    pub or: Option<RetryClass>,
    /// Description for the reference page, with a remedy unless the retry class implies it.
    pub meaning: &'static str,
}

impl Reason {
    /// Returns the gRPC status code for an error of class `retry`. The code alone tells whether a retry can succeed.
    pub fn status_code(&self, retry: RetryClass) -> Code {
        match (self.code, retry) {
            (Code::Aborted | Code::ResourceExhausted, RetryClass::CannotWork) => Code::FailedPrecondition,
            (Code::FailedPrecondition, RetryClass::DidNotHappen) => Code::Aborted,
            (Code::Internal | Code::Unauthenticated, RetryClass::DidNotHappen) => Code::Unavailable,
            (code, _) => code,
        }
    }
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.word)
    }
}

macro_rules! reasons {
    ($($word:ident: $code:ident, $retry:ident $(| $or:ident)?, $meaning:literal;)*) => {
        $(
            #[doc = $meaning]
            pub const $word: Reason = Reason {
                word: stringify!($word),
                code: Code::$code,
                retry: RetryClass::$retry,
                or: [$(Some(RetryClass::$or),)? None][0],
                meaning: $meaning,
            };
        )*

        /// All reasons, in alphabetical order.
        pub const ALL: &[Reason] = &[$($word),*];
    };
}

reasons! {
    ALREADY_OPEN: InvalidArgument, CannotWork, "The session received a second `open` frame.";
    ANSWER_FORGOTTEN: FailedPrecondition, MayHaveHappened, "The result of an earlier attempt is unknown. Its producer sequence is too old, or a mirror was promoted or backed up during a backlog.";
    ANSWER_TOO_LARGE: OutOfRange, CannotWork, "The response would exceed 16 MiB.";
    AUDIT_BACKLOG: ResourceExhausted, DidNotHappen, "Too many audit events are waiting to be written to the audit stream. \
        Restore the quorum of that stream, and retry. Nodes can still be drained and removed, and access can be revoked.";
    AUTHENTICATION_REQUIRED: Unauthenticated, CannotWork, "The cluster is closed, and the request has no credential. Send an API key, a token or a registered client certificate.";
    BACKUP_NOT_FOUND: NotFound, CannotWork, "The cluster has no record of a backup with this name.";
    BAD_BACKUP: InvalidArgument, CannotWork, "The data of a backup is damaged, incomplete, out of order, or from a \
        later release. Check it with `mainstem backup verify`.";
    BAD_BATCH: InvalidArgument, CannotWork, "The batch does not follow the [batch format](batch.md).";
    BAD_CHANGE: InvalidArgument, CannotWork, "The requested change to replicas or Raft groups is invalid.";
    BAD_CONSUMER: InvalidArgument, CannotWork, "The consumer settings are invalid.";
    BAD_CREDENTIAL: Unauthenticated, CannotWork, "The API key is malformed, unknown, revoked or expired, the token is \
        invalid or selects no user, the user is disabled, or the credential matches more than one user.";
    BAD_CURSOR: InvalidArgument, CannotWork, "The cursor is malformed, or belongs to an earlier stream with the same name. Start again without it.";
    BAD_EXPECTATION: InvalidArgument, CannotWork, "The expectation is not valid for this stream, or names a subject that belongs to another shard.";
    BAD_FILTER: InvalidArgument, CannotWork, "A subject filter is malformed, or there are more than 1,024 filters.";
    BAD_GRANT: InvalidArgument, CannotWork, "The grant is invalid, or cannot be revoked because it is part of a broader grant.";
    BAD_ISSUER: InvalidArgument, CannotWork, "The settings or keys of the issuer are invalid.";
    BAD_MESSAGE: InvalidArgument, CannotWork, "The subject, key, message ID or headers are invalid.";
    BAD_NODE: InvalidArgument, CannotWork, "The node's name, zone or tags are invalid.";
    BAD_PRODUCER: InvalidArgument, CannotWork, "The producer ID is 0. Omit it to have the server assign one.";
    BAD_PRODUCER_SEQUENCE: InvalidArgument, CannotWork, "The producer sequence is 0. Sequences start at 1.";
    BAD_REQUEST: InvalidArgument, CannotWork, "A field is missing or out of range.";
    BAD_SETTINGS: InvalidArgument, CannotWork, "A cluster setting is out of range.";
    BAD_SPEC: InvalidArgument, CannotWork, "The stream spec is invalid, or `update_mask` names a field that cannot \
        be changed.";
    BAD_USER: InvalidArgument, CannotWork, "The name, roles or credentials of the user or role are invalid.";
    BATCH_LARGER_THAN_STREAM: InvalidArgument, CannotWork, "The batch exceeds the stream's limits, so it would not fit even if the stream were empty.";
    BATCH_TOO_LARGE: InvalidArgument, CannotWork, "The batch exceeds 8 MiB.";
    CLIENT_NOT_FOUND: NotFound, CannotWork, "No connected client has this ID.";
    CLIENT_TOO_OLD: FailedPrecondition, CannotWork, "The next batch has a subject of more than 255 bytes, and the client has not announced version 2 of the [batch format](batch.md). Upgrade the client.";
    CLUSTER_NOT_FOUND: NotFound, CannotWork, "No linked cluster has this name.";
    CLUSTER_UNREACHABLE: Unavailable, DidNotHappen, "This node cannot reach the other cluster. Retry, or connect to that cluster directly.";
    COMPRESSION_UNKNOWN: Unimplemented, CannotWork, "The request uses an unsupported compression. Use gzip or deflate.";
    CONSUMERS_OVERLAP: AlreadyExists, CannotWork, "Another consumer of this work queue already receives some of these subjects.";
    CONSUMER_DIFFERS: AlreadyExists, CannotWork, "A consumer with this name exists with different settings.";
    CONSUMER_NOT_FOUND: NotFound, CannotWork, "The stream has no consumer with this name.";
    COUNTER_FULL: FailedPrecondition, CannotWork | DidNotHappen, "The counter would overflow its 64-bit range.";
    CREDENTIAL_NOT_FOUND: NotFound, CannotWork, "The user has no credential with this ID.";
    CREDENTIAL_TAKEN: AlreadyExists, CannotWork, "The key ID or certificate name is already registered. Generate another key, or remove the existing credential first.";
    DAMAGED: DataLoss, CannotWork, "Stored data is corrupt and is not served. Check the node's log and see [Recovery](../operate/recovery.md).";
    DELETED: NotFound, CannotWork, "The message has been deleted or purged.";
    DISK_LOW: ResourceExhausted, DidNotHappen, "The shard's leader, or a follower that its quorum needs, is low on disk space. Free some space, or lower the stream limits. Reads still work.";
    EARLIER_UNKNOWN: Unavailable, DidNotHappen, "An earlier batch from this producer has an unknown outcome. Resend that batch first, then this one.";
    EXPECTATION_FAILED: FailedPrecondition, CannotWork, "The publish expectation was not met. `actual` holds the current value.";
    FIELD_FIXED: InvalidArgument, CannotWork, "This field cannot be changed after the stream is created.";
    GRACE_ENDED: FailedPrecondition, CannotWork, "The removed stream's grace period has ended, so it cannot be restored.";
    GRACE_NOT_ENDED: FailedPrecondition, DidNotHappen, "The removed stream is still in its grace period and can be restored.";
    GROUP_NOT_FOUND: NotFound, CannotWork, "The Raft group does not exist.";
    GROUP_SHARED: FailedPrecondition, CannotWork, "The shard shares its Raft group with other shards, which would also move. Set `whole_group` to allow this.";
    GROUP_STOPPED: Unavailable, DidNotHappen, "The shard's Raft group is not running on this node. Check the node's log.";
    HANDING_OVER: Unavailable, DidNotHappen, "The stream is failing over to another cluster.";
    HAND_OVER_FAILED: FailedPrecondition, DidNotHappen | MayHaveHappened, "The leadership transfer failed.";
    HEADER_NOT_ALLOWED: InvalidArgument, CannotWork, "A header requests a feature that the stream does not allow, such as a TTL.";
    IN_FLIGHT: FailedPrecondition, DidNotHappen, "A conflicting operation is in progress and must finish first.";
    ISSUER_DIFFERS: AlreadyExists, CannotWork, "An issuer with this name exists with different settings, or was removed after the backup.";
    ISSUER_NOT_FOUND: NotFound, CannotWork, "The issuer does not exist.";
    ISSUER_UNREACHABLE: FailedPrecondition, DidNotHappen, "The node could not fetch the keys of the issuer.";
    KEY_CONTENDED: Aborted, DidNotHappen, "The key changed repeatedly while the condition of a write was being checked.";
    KEY_NOT_FOUND: NotFound, CannotWork, "The key has no value in this bucket: it was never set, was deleted or has expired.";
    LAST_ADMINISTRATOR: FailedPrecondition, CannotWork, "A closed cluster needs an enabled administrator with a valid \
        credential, and the change would leave it without one. Create another administrator first.";
    LEADERLESS: Unavailable, DidNotHappen, "The Raft group has no leader. Retry if an election is in progress, or \
        bring its offline nodes back.";
    LIMIT_REACHED: ResourceExhausted, CannotWork, "The maximum number of such resources has been reached; see \
        [Limits](limits.md). Removed streams count until their grace period ends.";
    LOCK_HELD: Aborted, DidNotHappen, "Another client holds the lock. Retry, and set `wait_us` to wait for the lock.";
    LOCK_LOST: FailedPrecondition, CannotWork, "The lock was released, has expired or has another holder. Stop the protected work.";
    MAP_CHANGED: FailedPrecondition, DidNotHappen, "The stream's shard map has changed. Partition the messages again with the map whose epoch is in `actual`.";
    MESSAGE_IDS_FULL: ResourceExhausted, DidNotHappen | MayHaveHappened, "The shard's deduplication table holds \
        `duplicate_ids_max` message IDs, or its share of the node's `limits.message_ids_max`. Retry until the oldest \
        expire (both clients and `mainstem pub` do this), raise the limit, or shorten `duplicate_window`.";
    MESSAGE_TOO_LARGE: InvalidArgument, CannotWork, "The message exceeds the size limit of the stream or the server.";
    METHOD_UNKNOWN: Unimplemented, CannotWork, "The gRPC service or method does not exist. The server may be older than the client.";
    MIRROR_FAILED: FailedPrecondition, CannotWork, "The mirror cannot be created or changed as requested in its current state.";
    NAMELESS_CERTIFICATE: Unauthenticated, CannotWork, "The client certificate has neither a common name nor a subject alternative name.";
    NAME_TAKEN: AlreadyExists, CannotWork, "Another stream now has this name.";
    NODE_HOLDS_REPLICAS: FailedPrecondition, DidNotHappen, "The node still holds replicas. Drain it first, or force the removal.";
    NODE_NAME_TAKEN: FailedPrecondition, CannotWork, "Another node has this name. Choose a different name, or remove the other node if it is permanently lost.";
    NODE_NOT_FOUND: NotFound, CannotWork, "The node does not exist.";
    NODE_REMOVED: FailedPrecondition, CannotWork, "The node was removed from the cluster. Its machine can rejoin with an empty data directory.";
    NODE_SILENT: Unavailable, DidNotHappen | MayHaveHappened, "The node that leads the Raft group did not respond to the node that received the request.";
    NODE_TOO_OLD: FailedPrecondition, CannotWork, "The cluster uses features that this node does not support. Upgrade the node.";
    NOT_A_LOCK: FailedPrecondition, CannotWork, "The key holds a value that is not a lock.";
    NOT_ENOUGH_NODES: FailedPrecondition, DidNotHappen, "There are fewer eligible nodes than requested replicas, or too few of them are live. A new stream needs a live majority.";
    NOT_GRANTED: NotFound, CannotWork, "The user or role does not have the grant or role that the request removes.";
    NOT_INITIALISED: Unavailable, DidNotHappen, "The cluster has not been bootstrapped yet.";
    NOT_LEADER: Unavailable, DidNotHappen, "No leader responded within 5 seconds, or no replica could serve the read.";
    NOT_READY: Unavailable, DidNotHappen, "The catalog is not ready on this node, or a shard cannot serve a consumer yet.";
    NOT_RETAINED: OutOfRange, CannotWork, "The sequence is below the shard's first retained message, or beyond its \
        last message.";
    NOT_SETTLED: DeadlineExceeded, MayHaveHappened, "The change is committed but has not taken effect on every node yet. Check its state again.";
    NOT_THIS_CLUSTER: Unavailable, DidNotHappen, "This node does not belong to the cluster named in `mainstem-cluster-id`, or to a cluster in \
        `mainstem-known-clusters` or linked to one. Use another address.";
    NO_MESSAGE: NotFound, CannotWork, "No matching message is retained, or the message to retry or skip is not pending.";
    NO_MESSAGES: InvalidArgument, CannotWork, "The publish request contains no messages.";
    NO_OPEN: InvalidArgument, CannotWork, "The first frame of a session must be `open`.";
    NO_QUORUM: Unavailable, DidNotHappen, "The Raft group has no reachable quorum, or its leadership could not be \
        confirmed. Retry. An earlier attempt with an unknown outcome may still be stored.";
    NO_REPLICA_THERE: FailedPrecondition, CannotWork, "The Raft group has no replica on the specified node.";
    NO_STREAM_FOR_SUBJECT: NotFound, CannotWork, "No stream accepts this subject.";
    NO_SUCH_SHARD: InvalidArgument, CannotWork, "The shard does not exist. Shards are numbered from 0.";
    OTHER_CLUSTER: FailedPrecondition, CannotWork, "The node belongs to another cluster.";
    OTHER_STORE: FailedPrecondition, CannotWork, "This node ID is registered with a different data directory, so the \
        disk was wiped or copied. Join with a new data directory and remove the old node.";
    OUTCOME_UNKNOWN: Unknown, MayHaveHappened, "The publish may or may not have been stored. Retry with the same \
        message ID or producer sequence. A retry by message ID must arrive within the stream's `duplicate_window`, \
        counted from the first attempt, or it is [stored again](producers.md#message-ids).";
    OUT_OF_ORDER: FailedPrecondition, DidNotHappen | MayHaveHappened, "There is a gap in the producer's sequences. `actual` holds the last sequence applied.";
    OVERLOADED: ResourceExhausted, DidNotHappen, "The server is overloaded. Back off and retry. If this ends a read \
        session, the client stopped reading for too long; resume after the last message received.";
    PARTLY_DUPLICATE: FailedPrecondition, CannotWork, "Some, but not all, of the message IDs in an atomic publish are duplicates. Use IDs that no other publish uses.";
    PERMISSION_DENIED: PermissionDenied, CannotWork, "The user has no grant that allows the request. The error text has the command that adds one.";
    PRODUCER_FENCED: FailedPrecondition, CannotWork, "This producer has been replaced by a session with a higher epoch, which is given in `actual`.";
    PRODUCER_SEQUENCE_REUSED: FailedPrecondition, CannotWork, "This producer sequence was already used by a \
        different or a rejected batch, and nothing from this batch was stored. Resend batches byte for byte, and \
        use the next sequence for each new batch.";
    QUOTA_EXCEEDED: ResourceExhausted, CannotWork | DidNotHappen, "The namespace or the user has reached a quota.";
    REMOTE_DENIED: PermissionDenied, CannotWork, "The remote cluster does not permit this operation for the calling \
        cluster. Its operator can grant it with `mainstem gateway add`.";
    REMOVAL_DENIED: FailedPrecondition, CannotWork, "The stream has `deny_purge` or `deny_delete`, which cannot be \
        unset. Messages are removed only by retention limits or by removing the stream.";
    REPLICA_THERE: FailedPrecondition, CannotWork, "The Raft group already has a replica on the specified node.";
    REQUESTS_FULL: ResourceExhausted, DidNotHappen, "The catalog holds too many recent request IDs.";
    REQUEST_ID_REUSED: InvalidArgument, CannotWork, "This request ID was already used for a different request.";
    REQUEST_TOO_LARGE: InvalidArgument, CannotWork, "The request exceeds 16 MiB, before or after decompression.";
    RESTORE_INCOMPLETE: FailedPrecondition, CannotWork, "A shard of the restored stream does not have the expected \
        messages, so the stream stays unavailable. Repeat the restore, or remove the stream.";
    REVISION_MISMATCH: Aborted, CannotWork, "The stream was modified concurrently. `actual` holds its current revision.";
    ROLE_DIFFERS: AlreadyExists, CannotWork, "A role with this name exists with different grants.";
    ROLE_IN_USE: FailedPrecondition, CannotWork, "The role cannot be deleted while users or the groups of an issuer have it.";
    ROLE_NOT_FOUND: NotFound, CannotWork, "The role does not exist.";
    ROLLUP_TOO_LARGE: FailedPrecondition, CannotWork | DidNotHappen, "The rollup would replace more messages than \
        `trim_batches_max` allows. Publish the message without the rollup header, then purge its subject up to its \
        sequence. The retry class is `did_not_happen` if the batch can be split at this message.";
    SESSION_REPLACED: Aborted, DidNotHappen, "A newer session with the same producer ID and epoch has replaced this one.";
    SEVERAL_SHARDS: InvalidArgument, CannotWork, "The messages of an atomic publish map to different shards. Use a \
        single-shard stream, or a partitioning that keeps them together.";
    STALE_ACK: FailedPrecondition, CannotWork, "An ack over HTTP changed nothing, because the consumer or its stream was \
        reset, recreated, restored or promoted by force after the delivery.";
    STALE_EPOCH: Aborted, DidNotHappen, "The request was based on outdated state. Read the current state and retry.";
    STALE_INCARNATION: FailedPrecondition, CannotWork, "The cluster has seen a later start of this node, so its disk is stale or a copy.";
    STANDBY_UNAVAILABLE: Unavailable, DidNotHappen | MayHaveHappened, "The stream has mirrored durability, and its standby region does not confirm messages. Retry with the same message ID or producer sequence. An operator can [lower the level](../operate/mirrored-durability.md#the-standby-is-unavailable).";
    STOPPING: Unavailable, DidNotHappen, "The node is shutting down, was removed, or is waiting to join its cluster. Reconnect, preferably to another node.";
    STORAGE_FAILED: Internal, DidNotHappen, "A read from storage failed. Check the node's log.";
    STORE_TAKEN: FailedPrecondition, CannotWork, "This data directory has already joined as another node, so this disk is a copy.";
    STREAM_CHANGED: Unavailable, DidNotHappen, "The stream was removed or its subjects changed during the request. Refresh the stream's metadata and retry.";
    STREAM_CREATING: Unavailable, DidNotHappen, "The stream is still being created.";
    STREAM_DIFFERS: AlreadyExists, CannotWork, "A stream with this name exists with a different spec.";
    STREAM_FULL: ResourceExhausted, DidNotHappen | MayHaveHappened, "The stream is at its limit and discards new \
        messages, or a divisible batch exceeds `batch_work_max` and must be split. The retry class is \
        `may_have_happened` if an earlier attempt of the batch may still be stored.";
    STREAM_IS_MIRROR: FailedPrecondition, CannotWork, "The stream is a mirror. Publish to the cluster named in \
        `cluster`, or promote the mirror. If that cluster has taken over the stream, also read and consume there \
        until this copy rejoins.";
    STREAM_NOT_FOUND: NotFound, CannotWork, "The stream does not exist. If exactly one linked cluster has a stream with this name, `cluster` names it.";
    STREAM_PROTECTED: FailedPrecondition, CannotWork, "Only the cluster writes to the namespace `mainstem.system`. Its streams \
        cannot be created, published to, purged or removed, and their retention cannot be shortened.";
    STREAM_REMOVED: NotFound, CannotWork, "The stream was removed during the request.";
    STREAM_RESTORING: FailedPrecondition, CannotWork, "The stream is being restored from a backup and may be \
        incomplete. If the restore was interrupted, repeat `mainstem backup restore`, or remove the stream.";
    STREAM_SEALED: FailedPrecondition, CannotWork, "The stream is permanently sealed, so messages cannot be added or removed.";
    SUBJECTS_OVERLAP: AlreadyExists, CannotWork, "Another stream already accepts some of these subjects.";
    SUBJECT_EXPECTATION_UNSUPPORTED: InvalidArgument, CannotWork, "The stream is partitioned by key, or the wildcard \
        in the expectation matches more than 1,000 subjects. Use a narrower filter, or expect the shard's last \
        sequence instead.";
    SUBJECT_FULL: ResourceExhausted, CannotWork | DidNotHappen, "The subject already has `max_per_subject` messages, \
        and the stream has `discard_new_per_subject`. Or the subject names a schedule, which the message would \
        cancel. The retry class is `did_not_happen` if the rest of the batch \
        can be resent without this message.";
    SUBJECT_NOT_IN_STREAM: InvalidArgument, CannotWork, "The stream does not accept this subject.";
    TIER_UNAVAILABLE: Unavailable, DidNotHappen, "The store for [offloaded messages](../operate/tiering.md#the-store-fails) cannot be used now.";
    TIMED_OUT: DeadlineExceeded, MayHaveHappened, "The client's deadline expired before the request completed.";
    TOKEN_EXPIRED: Unauthenticated, DidNotHappen, "The token has expired, or its issuer no longer has its signing key. Retry with a new token.";
    TOO_LATE_TO_REPEAT: FailedPrecondition, MayHaveHappened, "An earlier attempt may have been stored, and \
        `duplicate_window` has passed since then. A retry could store a duplicate.";
    TOO_MANY_CONNECTIONS: ResourceExhausted, DidNotHappen, "The node has reached `limits.connections_max`.";
    TOO_MANY_MESSAGES: InvalidArgument, CannotWork, "A unary publish contains more than 1,000 messages.";
    TOO_MANY_MESSAGE_IDS: InvalidArgument, CannotWork, "The batch has more message IDs than the shard's deduplication table can hold.";
    TOO_MANY_PRODUCERS: ResourceExhausted, DidNotHappen, "The shard's producer table is full, and every producer was \
        active within the last five minutes or since the leader's clock became unreliable. Retry later, and close \
        sessions cleanly.";
    UNKNOWN_FRAME: InvalidArgument, CannotWork, "The server does not recognize this frame. It may be older than the client.";
    UNKNOWN_PRODUCER: FailedPrecondition, MayHaveHappened, "The producer has expired, or its first batch never arrived. Open a session without a producer ID.";
    UPGRADE_BLOCKED: FailedPrecondition, CannotWork, "The operation needs a cluster version that is not active, or that some nodes do not support. See `mainstem cluster upgrade`.";
    USER_DIFFERS: AlreadyExists, CannotWork, "A user with this name exists with different settings.";
    USER_NOT_FOUND: NotFound, CannotWork, "The user does not exist.";
    VERSION_DOWN: FailedPrecondition, CannotWork, "The cluster version cannot be lowered.";
    VERSION_NOT_KNOWN: FailedPrecondition, DidNotHappen, "Some nodes do not support this cluster version. Upgrade them first.";
    WATCH_EXPIRED: OutOfRange, CannotWork, "Values were purged, or a delete marker may have expired before the \
        watch read it. Open a new \
        watch, and discard any keys that are missing from its snapshot.";
    WOULD_BREAK_QUORUM: FailedPrecondition, DidNotHappen, "The change would leave too few live voters for a quorum.";
    WRONG_SHARD: InvalidArgument, CannotWork, "The message belongs to another shard. Partition messages with the stream's shard map.";
    WRONG_STATE: FailedPrecondition, CannotWork, "The operation needs a live stream but the stream is removed, or the reverse.";
}
