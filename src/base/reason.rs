//! Every reason that an error may have. To add one, add a line here, beside the text of the error that has it.

use tonic::Code;

use super::RetryClass;

/// The machine-readable part of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reason {
    /// The stable word of `google.rpc.ErrorInfo`.
    pub word: &'static str,
    pub code: Code,
    /// The retry class, unless the error sets another.
    pub retry: RetryClass,
    /// The other retry class that an error may set.
    pub or: Option<RetryClass>,
    /// What it means and what to do, for docs/reference/errors.md.
    pub meaning: &'static str,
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

        /// All of them, in the order of this file.
        pub const ALL: &[Reason] = &[$($word),*];
    };
}

reasons! {
    ALREADY_OPEN: InvalidArgument, CannotWork, "a session got a second `open`: open it once";
    ANSWER_FORGOTTEN: FailedPrecondition, MayHaveHappened, "the producer number was used long ago; its answer is no longer remembered";
    ANSWER_TOO_LARGE: OutOfRange, CannotWork, "the answer would have over 16 MiB: ask for less at a time";
    BAD_BATCH: InvalidArgument, CannotWork, "the batch breaks the format: docs/reference/batch.md";
    BAD_CHANGE: InvalidArgument, CannotWork, "the change of replicas or groups makes no sense; the text says why";
    BAD_CONSUMER: InvalidArgument, CannotWork, "the consumer's settings break a rule; the text says which";
    BAD_CURSOR: InvalidArgument, CannotWork, "the cursor is damaged, or of another incarnation of the stream: start over";
    BAD_EXPECTATION: InvalidArgument, CannotWork, "the expectation makes no sense for the stream or names another shard's subject";
    BAD_FILTER: InvalidArgument, CannotWork, "a subject filter is malformed, or there are more than 64";
    BAD_MESSAGE: InvalidArgument, CannotWork, "subject, key, id or headers break a rule; the text says which";
    BAD_NODE: InvalidArgument, CannotWork, "the node's name, zone or tags break a rule; the text says which";
    BAD_PRODUCER: InvalidArgument, CannotWork, "a producer id of 0: leave it out to be given one";
    BAD_PRODUCER_SEQUENCE: InvalidArgument, CannotWork, "producer sequences start at 1";
    BAD_REQUEST: InvalidArgument, CannotWork, "a field is missing or out of range; the text says which";
    BAD_SETTINGS: InvalidArgument, CannotWork, "a cluster setting is out of its range; the text says which";
    BAD_SPEC: InvalidArgument, CannotWork, "the stream spec breaks a rule, or `update_mask` names what cannot be changed; the text says which, and what can";
    BATCH_LARGER_THAN_STREAM: InvalidArgument, CannotWork, "the batch would not fit the stream even if it were empty";
    BATCH_TOO_LARGE: InvalidArgument, CannotWork, "over 8 MiB: make smaller batches, or publish fewer messages at a time";
    CLUSTER_NOT_FOUND: NotFound, CannotWork, "no cluster of that name is linked to this one: `mainstem gateway ls`";
    CLUSTER_UNREACHABLE: Unavailable, DidNotHappen, "the other cluster does not answer this node now: retry, or ask one of its own nodes";
    COMPRESSION_UNKNOWN: Unimplemented, CannotWork, "requests may be compressed with gzip or deflate";
    CONSUMERS_OVERLAP: AlreadyExists, CannotWork, "another consumer of the work queue gets some of these messages; the text names it";
    CONSUMER_DIFFERS: AlreadyExists, CannotWork, "a consumer of that name has other settings; the text tells the difference";
    CONSUMER_NOT_FOUND: NotFound, CannotWork, "the stream has no such consumer";
    COUNTER_FULL: FailedPrecondition, CannotWork | DidNotHappen, "the total of a counter would leave the range of 64 bits";
    DAMAGED: DataLoss, CannotWork, "stored data failed its checks and is not served: see the node's log; restore from a backup";
    DELETED: NotFound, CannotWork, "the message was purged";
    DISK_LOW: ResourceExhausted, DidNotHappen, "free space on the node, or tighten limits; reads go on";
    EARLIER_UNKNOWN: Unavailable, DidNotHappen, "an earlier batch of the producer ended as unknown: send that one again first, then this one";
    EXPECTATION_FAILED: FailedPrecondition, CannotWork, "`actual` has the value found";
    FIELD_FIXED: InvalidArgument, CannotWork, "the field is fixed when a stream is created";
    GRACE_ENDED: FailedPrecondition, CannotWork, "the removed stream's grace period has ended: it cannot come back";
    GRACE_NOT_ENDED: FailedPrecondition, DidNotHappen, "the removed stream can still come back";
    GROUP_NOT_FOUND: NotFound, CannotWork, "there is no such group";
    GROUP_SHARED: FailedPrecondition, CannotWork, "the shard shares its group with others, which would move too: allow it with `whole_group`";
    GROUP_STOPPED: Unavailable, DidNotHappen, "the shard's group is not running on this node: see its log";
    HANDING_OVER: Unavailable, DidNotHappen, "the stream is being handed over to another cluster: retry in a moment";
    HAND_OVER_FAILED: FailedPrecondition, DidNotHappen | MayHaveHappened, "the leader could not hand over; the text says why";
    HEADER_NOT_ALLOWED: InvalidArgument, CannotWork, "a header asks for something that the stream does not allow, such as a time to live; the text names the setting";
    IN_FLIGHT: FailedPrecondition, DidNotHappen, "something else must be over first; the text says what";
    LEADERLESS: Unavailable, DidNotHappen, "the group has no leader: the text has the numbers; bring its nodes back, or retry if it elects one";
    LIMIT_REACHED: ResourceExhausted, CannotWork, "there are as many of these as there may be: docs/reference/limits.md. Removed streams count until their grace period ends";
    MAP_CHANGED: FailedPrecondition, DidNotHappen, "split by the map of the epoch in `actual`";
    MESSAGE_IDS_FULL: ResourceExhausted, DidNotHappen | MayHaveHappened, "the shard remembers `duplicate_ids_max` message ids: retry until the oldest expire (both clients and `mainstem pub` do), raise `duplicate_ids_max`, or shorten the duplicate window";
    MESSAGE_TOO_LARGE: InvalidArgument, CannotWork, "over the stream's or the server's limit";
    METHOD_UNKNOWN: Unimplemented, CannotWork, "there is no such service or method: the server may be older than the client";
    MIRROR_FAILED: FailedPrecondition, CannotWork, "the mirror cannot be created or changed so now; the text says why";
    NAMELESS_CERTIFICATE: Unauthenticated, CannotWork, "the client certificate needs a common name or another name";
    NAME_TAKEN: AlreadyExists, CannotWork, "another stream has the name now";
    NODE_HOLDS_REPLICAS: FailedPrecondition, DidNotHappen, "drain the node first, or remove it by force; the text has the number";
    NODE_NAME_TAKEN: FailedPrecondition, CannotWork, "another node has this name: give this one another, or remove that one if it is gone for good";
    NODE_NOT_FOUND: NotFound, CannotWork, "there is no such node";
    NODE_REMOVED: FailedPrecondition, CannotWork, "the node was removed; its machine can come back with an empty data directory";
    NODE_SILENT: Unavailable, DidNotHappen | MayHaveHappened, "the leader's node did not answer the node that was asked";
    NODE_TOO_OLD: FailedPrecondition, CannotWork, "the cluster uses features that the node does not know: install a newer version";
    NOT_ENOUGH_NODES: FailedPrecondition, DidNotHappen, "more replicas than live nodes that may hold them; the text has the numbers";
    NOT_INITIALISED: Unavailable, DidNotHappen, "there is no cluster yet";
    NOT_LEADER: Unavailable, DidNotHappen, "no leader answered within 5 s, or nobody who could serve the read: retry";
    NOT_READY: Unavailable, DidNotHappen, "the cluster's metadata is not ready on this node: retry";
    NOT_RETAINED: OutOfRange, CannotWork, "below the floor or at or above the tail; the text tells both";
    NOT_SETTLED: DeadlineExceeded, MayHaveHappened, "the change is committed, its effect is not yet everywhere: look again";
    NOT_THIS_CLUSTER: Unavailable, DidNotHappen, "this node does not belong to the cluster that the request names (`mainstem-cluster-id`): use another address";
    NO_MESSAGE: NotFound, CannotWork, "no such message is retained";
    NO_MESSAGES: InvalidArgument, CannotWork, "a publish without messages";
    NO_OPEN: InvalidArgument, CannotWork, "a session must begin with `open`";
    NO_QUORUM: Unavailable, DidNotHappen, "too few of the group's nodes are reached, or leadership could not be confirmed: retry. An earlier attempt that ended as unknown may still be stored";
    NO_REPLICA_THERE: FailedPrecondition, CannotWork, "the group has no replica on that node";
    NO_STREAM_FOR_SUBJECT: NotFound, CannotWork, "create a stream that takes the subject";
    NO_SUCH_SHARD: InvalidArgument, CannotWork, "shards are numbered from 0";
    OTHER_CLUSTER: FailedPrecondition, CannotWork, "the node belongs to another cluster";
    OTHER_STORE: FailedPrecondition, CannotWork, "the node id is known with another store: an emptied or copied disk; join with a new data directory, remove the old node";
    OUTCOME_UNKNOWN: Unknown, MayHaveHappened, "retry with the same message id or producer sequence; with a message id within the stream's `duplicate_window`, which counts from the first attempt: a later retry is [stored again](producers.md#message-ids)";
    OUT_OF_ORDER: FailedPrecondition, DidNotHappen | MayHaveHappened, "a producer sequence is missing: `actual` is the last one applied";
    OVERLOADED: ResourceExhausted, DidNotHappen, "slow down and retry; a read session that ends so took nothing for too long: begin again after the last message that came";
    PARTLY_DUPLICATE: FailedPrecondition, CannotWork, "messages that are stored together or not at all have ids of which some are known: use ids that no other publish has";
    PRODUCER_FENCED: FailedPrecondition, CannotWork, "another session has a higher epoch, the one in `actual`: this producer was replaced";
    PRODUCER_SEQUENCE_REUSED: FailedPrecondition, CannotWork, "the producer number was used for another batch, or by one that was refused, and nothing of this one was stored: send a batch again byte for byte, and a new one under the next number";
    REMOTE_DENIED: PermissionDenied, CannotWork, "the cluster that was asked does not allow this to the one that asks: its operator can, with `mainstem gateway add`";
    REMOVAL_DENIED: FailedPrecondition, CannotWork, "the stream has `deny_purge` or `deny_delete`, for good: its messages go by its limits only, or with the whole stream";
    REPLICA_THERE: FailedPrecondition, CannotWork, "the group has a replica on that node already";
    REQUESTS_FULL: ResourceExhausted, DidNotHappen, "too many recent request ids: retry later";
    REQUEST_ID_REUSED: InvalidArgument, CannotWork, "the request id was given to another request";
    REQUEST_TOO_LARGE: InvalidArgument, CannotWork, "a request has at most 16 MiB, also when decompressed: send less at a time";
    REVISION_MISMATCH: Aborted, CannotWork, "the stream changed meanwhile: `actual` is its revision";
    ROLLUP_TOO_LARGE: FailedPrecondition, CannotWork | DidNotHappen, "the message would replace more earlier ones than a publish may (`trim_batches_max`): publish it without the header, then purge its subject before its sequence; `did_not_happen` if the batch can be divided at the message";
    SESSION_REPLACED: Aborted, DidNotHappen, "a later session was opened for this producer id and epoch, and goes on in its place";
    SEVERAL_SHARDS: InvalidArgument, CannotWork, "messages that are stored together or not at all go to several shards: use a stream of one shard, or one whose partitioning keeps them together";
    STALE_EPOCH: Aborted, DidNotHappen, "planned from an older state: look again";
    STALE_INCARNATION: FailedPrecondition, CannotWork, "a newer start of the node is known: this disk is an old one or a copy";
    STOPPING: Unavailable, DidNotHappen, "the node is going down: reconnect";
    STORAGE_FAILED: Internal, DidNotHappen, "a read failed: see the node's log";
    STORE_TAKEN: FailedPrecondition, CannotWork, "the store has joined as another node: this disk is a copy";
    STREAM_CHANGED: Unavailable, DidNotHappen, "the stream was removed or lost subjects meanwhile: retry, with a newer view";
    STREAM_CREATING: Unavailable, DidNotHappen, "retry";
    STREAM_DIFFERS: AlreadyExists, CannotWork, "a stream of that name has another spec; the text tells the difference";
    STREAM_FULL: ResourceExhausted, DidNotHappen | MayHaveHappened, "the limit is reached and the stream discards new messages, or a divisible batch exceeds `batch_work_max` and must be divided; `may_have_happened` if an earlier attempt of the batch may still be stored";
    STREAM_IS_MIRROR: FailedPrecondition, CannotWork, "the cluster named in `cluster` writes the stream: publish there, or promote the mirror. If that cluster has taken the stream over, read and consume there too, until this copy rejoins";
    STREAM_NOT_FOUND: NotFound, CannotWork, "no such stream; `cluster` has the linked cluster that has one of that name, if it is a single one";
    STREAM_REMOVED: NotFound, CannotWork, "the stream was removed meanwhile";
    STREAM_SEALED: FailedPrecondition, CannotWork, "the stream is sealed, for good: no message is added or removed; publish to another stream";
    SUBJECTS_OVERLAP: AlreadyExists, CannotWork, "another stream takes some of these subjects; the text names it";
    SUBJECT_EXPECTATION_UNSUPPORTED: InvalidArgument, CannotWork, "the stream is partitioned by key, or the expected wildcard filters cover more than 1,000 subjects: use a more specific filter, or expect the shard's last sequence";
    SUBJECT_FULL: ResourceExhausted, CannotWork | DidNotHappen, "the subject has `max_per_subject` messages, and the stream discards new ones (`discard_new_per_subject`); `did_not_happen` if the other messages of the batch can still be stored in its place";
    SUBJECT_NOT_IN_STREAM: InvalidArgument, CannotWork, "the stream does not take this subject";
    TIMED_OUT: DeadlineExceeded, MayHaveHappened, "the time that the client gave the call was over first";
    TOO_LATE_TO_REPEAT: FailedPrecondition, MayHaveHappened, "an earlier attempt may be stored, and the stream does not remember its message ids for so long (`duplicate_window`): a retry could store it again";
    TOO_MANY_CONNECTIONS: ResourceExhausted, DidNotHappen, "the node has as many client connections as `limits.connections_max` allows: use another node, or fewer connections";
    TOO_MANY_MESSAGES: InvalidArgument, CannotWork, "over 1,000 messages in one unary publish";
    TOO_MANY_MESSAGE_IDS: InvalidArgument, CannotWork, "one batch carries more ids than the shard may remember: make smaller batches";
    TOO_MANY_PRODUCERS: ResourceExhausted, DidNotHappen, "the shard remembers as many producers as it may, all of them used within five minutes or since its leader's clock is in doubt: retry later, and close sessions in good order";
    UNKNOWN_FRAME: InvalidArgument, CannotWork, "the server may be older than the client";
    UNKNOWN_PRODUCER: FailedPrecondition, MayHaveHappened, "the producer was forgotten, or its first batch never came: open a session without a producer id";
    VERSION_DOWN: FailedPrecondition, CannotWork, "the cluster version never goes down";
    VERSION_NOT_KNOWN: FailedPrecondition, DidNotHappen, "some nodes do not know that cluster version: install a newer version there first";
    WATCH_EXPIRED: OutOfRange, CannotWork, "a removal marker may have expired before the watch read it: open a new watch, and drop the keys that its snapshot does not have";
    WOULD_BREAK_QUORUM: FailedPrecondition, DidNotHappen, "too few live voters would be left; the text has the numbers";
    WRONG_SHARD: InvalidArgument, CannotWork, "split by the stream's shard map";
    WRONG_STATE: FailedPrecondition, CannotWork, "the stream is removed, or is not";
}
