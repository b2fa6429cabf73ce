//! The rules of the cluster versions up to [`MIGRATED_VERSION`], which stored log entries still need.
//!
//! A node serves only at that version or above, so no code outside `machine` tests these rules. The machines must, at
//! any time: a replica that returns or is rebuilt replays entries of any age. Some rules also name the level that a
//! machine uses at every version. Never change the version of a rule, because replicas would diverge.

use mainstem_protocol::feature::Feature;

use crate::model::limits::SHORT_SUBJECT_BYTES_MAX;
use crate::model::subject::SubjectError;
use crate::wire::spec::{adds_shards, differing, is_fixed};
use crate::wire::v1::StreamSpec;

/// The cluster version that the command `Migrate` activates, and the lowest at which a node serves.
pub const MIGRATED_VERSION: u32 = FrozenRule::CompleteCopies.version();

/// The feature level of a log entry that is a bundle. Each command in it has its own level.
pub const BUNDLE_LEVEL: u32 = FrozenRule::Bundles.version();

/// The feature level of `DropLostBatch`. A blocked replica applies that command without a log entry, so all replicas
/// must use the same level.
pub const DROP_LOST_BATCH_LEVEL: u32 = FrozenRule::AcceptLoss.version();

/// A [`Feature`] or a [`FrozenRule`].
pub(super) trait Rule: Copy {
    /// Returns the first cluster version that has the rule.
    fn since(self) -> u32;
}

impl Rule for Feature {
    fn since(self) -> u32 {
        self.version()
    }
}

impl Rule for FrozenRule {
    fn since(self) -> u32 {
        self.version()
    }
}

/// Defines [`FrozenRule`] from rows of `Name = version;`.
macro_rules! frozen_rules {
    ($($(#[$doc:meta])* $name:ident = $version:literal;)+) => {
        /// A rule that applies to log entries from a feature level, and to the catalog from that cluster version.
        #[derive(Debug, Clone, Copy)]
        pub(super) enum FrozenRule {
            $($(#[$doc])* $name,)+
        }

        impl FrozenRule {
            pub(super) const fn version(self) -> u32 {
                match self {
                    $(Self::$name => $version,)+
                }
            }

            pub(super) const fn is_active(self, level: u32) -> bool {
                level >= self.version()
            }
        }
    };
}

frozen_rules! {
    /// Sources
    Sources = 2;
    /// Publish conditions on several subjects
    MultiSubjectConditions = 2;
    /// Deletion of single messages
    MessageDeletion = 2;
    /// A retried batch is matched by its digest as well as its sequence.
    BatchDigests = 2;
    /// A stored batch records its producer, source position or schedules.
    BatchProvenance = 2;
    /// A full producer table evicts a closed or idle producer.
    ProducerEviction = 2;
    /// Message IDs and producers keep expiring after a leader's clock was ahead.
    DeduplicationClock = 2;
    /// A purge forgets the IDs of the purged messages.
    PurgeForgetsIds = 2;
    /// A batch with few remaining messages is rewritten without the deleted ones.
    BatchErasure = 2;
    /// A deletion stops at the same batch on every replica, and counts decompressed bytes.
    UniformWorkLimit = 2;
    /// Names and subjects are reused only after their former shards have released them.
    RevisionChecks = 2;
    /// A batch that exceeds a limit during an edit is validated again instead of failing.
    StaleLimits = 2;
    /// An expiry that was proposed before an edit deletes no messages by age.
    StaleExpiry = 2;
    /// An edit that loosens settings completes when every shard has applied it.
    AwaitLooserSettings = 2;
    /// An edit or removal cannot affect a newer stream of the same name.
    StreamIdChecks = 2;
    /// A removed stream can be restored until a command ends its grace period.
    ExplicitGraceEnd = 2;
    /// `undelete` prefers a stream that can be restored.
    RestorableUndelete = 2;
    /// Deleting a stream ends a shard move whose two groups are lost.
    EndLostMoves = 2;
    /// Quorum checks include the voters of a membership change that may be committed.
    PendingVoters = 2;
    /// Quorum checks count only the shards in use, including the targets of moves.
    ShardsInUse = 2;
    /// A rescue skips the IDs and revisions that lost log entries may have assigned.
    RescueRecord = 2;

    /// Users, roles and quotas
    AccessControl = 3;
    /// The audit log and its protected namespace
    AuditLog = 3;
    /// Consumer checkpoints, and copies of consumers on mirrors
    StandbyConsumers = 3;
    /// A promotion starts the consumers' epoch, and deletes obsolete messages before live ones.
    PromotionCleanup = 3;
    /// Nodes delete only the groups that have a tombstone, and `quarantine drop` is available.
    Tombstones = 3;
    /// The limit on dedicated groups per node
    DedicatedGroupLimit = 3;
    /// Message IDs are stored as fingerprints, up to 8,000,000 per shard.
    IdFingerprints = 3;
    /// Delete markers expire together with the earlier messages of their subject.
    MarkerExpiry = 3;
    /// Wildcards in publish conditions and in reads of a subject's last message
    WildcardLookups = 3;
    /// Start times for repeating schedules
    ScheduleStart = 3;
    /// The subject index stores the batch and size of a subject's last message.
    SubjectLocations = 3;
    /// A batch whose messages are all deleted shrinks to a placeholder.
    BatchStubs = 3;
    /// The work of a log entry is also limited by subjects and records.
    RecordWorkLimit = 3;
    /// A consumer keeps the highest feature level that was applied to it.
    ConsumerLevel = 3;
    /// Poison messages are isolated, and losing a session makes no dead letters.
    LostSessions = 3;
    /// Redeliveries are served in the order of their deadlines, in turns with new messages.
    FairRedelivery = 3;
    /// A keyed consumer defers the messages of blocked keys.
    DeferredKeys = 3;
    /// A filtered consumer skips ranges without a match, and does not scan them for deletions.
    SkipUnmatched = 3;
    /// The shard enforces `max_deliver` when a client naks a message.
    ShardMaxDeliver = 3;
    /// A consumer counts the messages that were deleted before delivery.
    SkippedCount = 3;

    /// Names that are shared between linked clusters
    Directory = 4;
    /// A mirror also stores the IDs and producer sequences of deleted messages.
    MirrorDeduplication = 4;
    /// On a mirror, an ID that the origin has reused moves to the newer message.
    ReusedIds = 4;
    /// A forced promotion suspends interest retention until every shard has the consumers.
    SuspendedInterest = 4;
    /// `cluster accept-loss`
    AcceptLoss = 4;
    /// The cluster setting `default-replicas`
    DefaultReplicas = 4;
    /// `stream edit --dedicated`
    DedicatedEdits = 4;
    /// Edits of `--max-per-subject` and of a bucket's history
    HistoryEdits = 4;
    /// Every edit of shard settings completes when every shard has applied it.
    AwaitAllSettings = 4;
    /// Subjects above 255 bytes, and the other raised limits
    RaisedLimits = 4;
    /// `limits.message_ids_max`
    IdShares = 4;
    /// Recovery of lost fetch responses
    ConsumerCalls = 4;
    /// A full stream accepts writes that replace other messages.
    ReplacementCapacity = 4;
    /// Watches reload after a purge or loss that may have deleted a current value.
    WatchResync = 4;
    /// A source keeps its position when its filter is edited.
    SourceFamilies = 4;
    /// A shard forgets the responses to batches that their producer will not retry.
    SettledResponses = 4;
    /// Several commands share one log entry.
    Bundles = 4;
    /// Each stream raises the limit on stored responses to request IDs.
    RequestLimitPerStream = 4;
    /// Deleting a stream ends a shard move that has lost one of its groups.
    EndPartlyLostMoves = 4;
    /// A lost group that sets the pool's size is deleted only together with its replacement.
    StablePoolSize = 4;
    /// A drain deletes the unused shared groups that need more nodes than remain.
    DropUnplaceableGroups = 4;
    /// NATS: passwords
    Passwords = 4;
    /// NATS: advisories for exhausted and terminated messages
    Advisories = 4;
    /// NATS: `republish`
    Republish = 4;
    /// NATS: mirrors, start positions of sources, sourced buckets and JetStream's transforms
    JetStreamRules = 4;

    /// A dead letter has the reason of its last nak.
    NakReasons = 5;
    /// A revoked key is also revoked in the clusters that share users.
    SharedRevocations = 5;
    /// Streams fill one pooled group, which is split when it is busy or the cluster grows.
    GroupSplits = 5;
    /// A shard's record includes the records of its latest producers.
    EmbeddedProducers = 5;
    /// Tiered storage
    Tiering = 5;
    /// The Kafka listener
    Kafka = 5;

    /// A mirror deletes no message before it has the replacement, and records whether it is complete.
    CompleteCopies = 6;
    /// A delivery keeps its TTL while TTLs are suspended, and a mirror learns which repetitions were delivered.
    CopiedTimers = 6;
    /// Compaction keeps a delete marker that is the last message of its shard, and counts the TTL from a late compaction.
    LastMarker = 6;
    /// `stream edit --shards` and `CreatePartitions`
    AddedShards = 6;
    /// A shard indexes event times, so that Kafka's lookups by time are exact.
    TimeIndex = 6;
    /// A stream can be created while only a quorum of its replicas is online.
    DegradedCreation = 6;
    /// The fencing tokens of a recreated bucket exceed those of the removed one.
    RecreatedBuckets = 6;
    /// `consumer retry` ends a redelivery delay.
    RetryNow = 6;
    /// The tier describes its streams, keeps the objects of lost shards, and rewrites, recalls and moves objects.
    TierRecovery = 6;
    /// `cluster recover`
    Recovery = 6;
    /// A carried user can have keys of its own in a standby.
    CarriedUserKeys = 6;
    /// The number of pooled groups that a stream uses is a multiple of its nodes.
    EvenShards = 6;
}

/// Returns whether a catalog at `version` can record its rescue.
pub fn records_rescue(version: u32) -> bool {
    FrozenRule::RescueRecord.is_active(version)
}

/// Returns whether a catalog at `version` accepts the split of a pooled group.
pub fn accepts_splits(version: u32) -> bool {
    FrozenRule::GroupSplits.is_active(version)
}

/// Checks that an entry of `level` may have a filter of this length.
pub(super) fn check_filter_length(bytes: usize, level: u32) -> Result<(), SubjectError> {
    if !FrozenRule::RaisedLimits.is_active(level) && bytes > SHORT_SUBJECT_BYTES_MAX {
        return Err(SubjectError::TooLong { bytes });
    }
    Ok(())
}

/// Describes the differences between two specs in the fields that are immutable at a cluster version.
pub(super) fn fixed_difference(current: &StreamSpec, requested: &StreamSpec, version: u32) -> Option<String> {
    let grows = FrozenRule::AddedShards.is_active(version) && adds_shards(current, requested);
    differing(current, requested, |path| {
        (is_fixed(path) && !(grows && matches!(path, "shards" | "hashed_shards")))
            || (path == "dedicated" && !FrozenRule::DedicatedEdits.is_active(version))
            || (path == "max_per_subject" && !FrozenRule::HistoryEdits.is_active(version))
    })
}
