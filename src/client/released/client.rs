//! The client's calls.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;

use super::convert::{Convert, Result};
use super::*;

handles!(
    #[derive(Clone)]
    Client,
    ClusterEvents,
    ShardExport
);

impl Client {
    /// See [`current::Client::connect`].
    pub async fn connect(addresses: &str) -> Result<Self> {
        current::Client::connect(addresses).await.convert()
    }

    /// See [`current::Client::connect_with_key`].
    pub async fn connect_with_key(addresses: &str, key: ApiKey) -> Result<Self> {
        current::Client::connect_with_key(addresses, key).await.convert()
    }

    /// See [`current::Client::new`].
    pub fn new(config: ClientConfig) -> Result<Self> {
        current::Client::new(config).convert()
    }
}

forward!(Client {
    fn with_key(&self, key: ApiKey) -> Result<Self>;
    fn with_insecure_key(&self, key: ApiKey) -> Result<Self>;
    async fn who_am_i(&self) -> Result<proto::WhoAmIResponse>;
    async fn set_access_mode(&self, mode: proto::AccessMode => mode.convert()) -> Result<proto::SetAccessModeResponse>;
    async fn access_report(&self) -> Result<proto::GetAccessReportResponse>;
    async fn create_user(&self, user: proto::User => user.convert()) -> Result<proto::CreateUserResponse>;
    async fn get_user(&self, name: &str) -> Result<proto::User>;
    async fn failover_lockouts(
        &self, from: &str, streams: Vec<String>, forced: bool
    ) -> Result<proto::ListLockoutsResponse>;
    async fn restore_users(&self, from: &str) -> Result<proto::RestoreUsersResponse>;
    async fn list_users(&self) -> Result<Vec<proto::User>>;
    async fn update_user(
        &self, request: proto::UpdateUserRequest => request.convert()
    ) -> Result<proto::UpdateUserResponse>;
    async fn delete_user(&self, name: &str) -> Result<proto::Propagation>;
    async fn create_role(&self, role: proto::Role => role.convert()) -> Result<proto::CreateRoleResponse>;
    async fn list_roles(&self) -> Result<Vec<proto::Role>>;
    async fn update_role(
        &self, request: proto::UpdateRoleRequest => request.convert()
    ) -> Result<proto::UpdateRoleResponse>;
    async fn delete_role(&self, name: &str) -> Result<proto::Propagation>;
    async fn set_namespace_quota(&self, quota: proto::NamespaceQuota => quota.convert()) -> Result<proto::Propagation>;
    async fn namespace_quotas(&self) -> Result<Vec<proto::NamespaceUsage>>;
    async fn create_stream(&self, spec: proto::StreamSpec => spec.convert()) -> Result<(proto::Stream, bool)>;
    async fn get_stream(&self, name: &str) -> Result<proto::Stream>;
    async fn list_streams(&self, prefix: &str) -> Result<Vec<proto::Stream>>;
    async fn list_streams_with(&self, prefix: &str, include_removed: bool) -> Result<Vec<proto::Stream>>;
    async fn update_stream(
        &self, spec: proto::StreamSpec => spec.convert(), paths: Vec<String>, expected_revision: Option<u64>
    ) -> Result<proto::Stream>;
    async fn delete_stream(&self, name: &str, grace_us: Option<u64>) -> Result<proto::Stream>;
    async fn undelete_stream(&self, name: &str, stream_id: Option<String>) -> Result<proto::Stream>;
    async fn purge_stream(&self, name: &str, purge: Purge) -> Result<u64>;
    async fn delete_message(&self, stream: &str, shard: u32, sequence: u64) -> Result<bool>;
    async fn list_subjects(&self, stream: &str, filters: &[String], after: &str) -> Result<proto::ListSubjectsResponse>;
    async fn server_info(&self) -> Result<proto::GetServerInfoResponse>;
    async fn publish(&self, stream: &str, messages: Vec<Message>, expect: Option<Expect>) -> Result<Vec<PubAck>>;
    async fn fetch(&self, stream: &str, start: Start, filters: Vec<String>, max_messages: u32) -> Result<Fetched>;
    async fn fetch_page(
        &self, stream: &str, start: Start, filters: Vec<String>, max_messages: u32
    ) -> Result<(Fetched, Vec<proto::Truncated>)>;
    async fn publish_atomic(&self, stream: &str, messages: Vec<Message>, expect: Expectations) -> Result<Vec<PubAck>>;
    fn export_shard(
        &self, stream: &proto::Stream => &stream.clone().convert(), shard: u32, continuation: Bytes
    ) -> ShardExport;
    async fn begin_restore(
        &self, request: proto::BeginRestoreRequest => request.convert()
    ) -> Result<proto::BeginRestoreResponse>;
    async fn restore_shard(
        &self, stream: &proto::Stream => &stream.clone().convert(), shard: u32,
        pieces: Vec<proto::BackupPiece> => pieces.convert(), until_us: Option<u64>
    ) -> Result<proto::RestoreShardResponse>;
    async fn restore_shard_after(
        &self, stream: &proto::Stream => &stream.clone().convert(), shard: u32, pieces: Vec<proto::BackupPiece> => pieces.convert(),
        until_us: Option<u64>, after: Option<u64>
    ) -> Result<proto::RestoreShardResponse>;
    async fn convert_nats_stream(&self, config: String, consumers: Vec<String>) -> Result<proto::StreamSpec>;
    async fn import_nats(
        &self, stream: &proto::Stream => &stream.clone().convert(),
        content: proto::import_nats_request::Content => content.convert()
    ) -> Result<proto::RestoreShardResponse>;
    async fn finish_restore(
        &self, stream: &proto::Stream => &stream.clone().convert(),
        shards: Vec<proto::RestoredShard> => shards.convert()
    ) -> Result<proto::Stream>;
    async fn export_access(&self) -> Result<proto::AccessBackup>;
    async fn restore_access(&self, access: &proto::AccessBackup => &access.clone().convert()) -> Result<Vec<String>>;
    async fn record_backup(&self, record: proto::BackupRecord => record.convert()) -> Result<()>;
    async fn backups(&self) -> Result<proto::ListBackupsResponse>;
    async fn forget_backup(&self, name: &str) -> Result<()>;
    fn with_consistency(self, consistency: proto::Consistency => consistency.convert()) -> Self;
    fn meaning(&self, stream: &proto::Stream => &stream.clone().convert()) -> Self;
    fn publisher(&self, stream: impl Into<String>) -> PublisherBuilder;
    fn reader(&self, stream: impl Into<String>) -> ReaderBuilder;
    async fn cluster(&self) -> Result<proto::GetClusterResponse>;
    async fn nodes(&self, include_removed: bool) -> Result<Vec<proto::Node>>;
    async fn node(&self, name_or_id: &str) -> Result<proto::Node>;
    async fn cluster_report(&self, stream: Option<&str>, shards: Vec<u32>) -> Result<proto::GetReportResponse>;
    async fn cluster_health(&self) -> Result<proto::GetReportResponse>;
    async fn watch_cluster(&self, interval_us: Option<u64>) -> Result<ClusterEvents>;
    async fn step_down(&self, target: Target, to_node: &str) -> Result<proto::StepDownResponse>;
    async fn move_replica(
        &self, target: Target, from_node: &str, to_node: &str, whole_group: bool
    ) -> Result<proto::MoveReplicaResponse>;
    async fn drain_node(&self, node: &str) -> Result<proto::Node>;
    async fn drain_leaders(&self, node: &str) -> Result<proto::Node>;
    async fn undrain_node(&self, node: &str) -> Result<proto::Node>;
    async fn remove_node(&self, node: &str, force: bool, accept_loss: bool) -> Result<proto::Node>;
    async fn update_settings(
        &self, request: proto::UpdateSettingsRequest => request.convert()
    ) -> Result<proto::ClusterSettings>;
    async fn settings(&self) -> Result<proto::GetSettingsResponse>;
    async fn set_settings(&self, changes: proto::SettingValues => changes.convert()) -> Result<proto::SettingValues>;
    async fn upgrade(&self) -> Result<proto::Upgrade>;
    async fn update_upgrade(&self, action: proto::UpgradeAction => action.convert()) -> Result<proto::Upgrade>;
    async fn plan(&self) -> Result<proto::PlanResponse>;
    fn with_ca_file(&self, path: impl Into<PathBuf>) -> Result<Self>;
    fn with_identity_files(&self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Result<Self>;
    fn consumer(&self, stream: impl Into<String>, name: impl Into<String>) -> ConsumerBuilder;
    async fn create_consumer(
        &self, stream: &str, spec: proto::ConsumerSpec => spec.convert()
    ) -> Result<(proto::Consumer, bool)>;
    async fn get_consumer(&self, stream: &str, name: &str) -> Result<proto::Consumer>;
    async fn list_consumers(&self, stream: &str) -> Result<Vec<proto::Consumer>>;
    async fn update_consumer(
        &self, stream: &str, spec: proto::ConsumerSpec => spec.convert(), paths: Vec<String>
    ) -> Result<proto::Consumer>;
    async fn delete_consumer(&self, stream: &str, name: &str) -> Result<()>;
    async fn reset_consumer(&self, stream: &str, name: &str, start: Option<Start>) -> Result<proto::Consumer>;
    async fn release_consumer(&self, stream: &str, name: &str) -> Result<Option<String>>;
    async fn dead_letters(
        &self, stream: &str, name: &str, after: Option<proto::MessagePosition> => after.convert()
    ) -> Result<proto::ListDeadLettersResponse>;
    async fn settle_dead_letters(
        &self, stream: &str, name: &str, letters: Vec<proto::MessagePosition> => letters.convert(), drop: bool
    ) -> Result<u64>;
    async fn pull(&self, stream: &str, name: &str, max_messages: u32, wait: Duration) -> Result<Vec<Pulled>>;
    async fn settle(&self, acks: &[proto::TokenAck] => &acks.to_vec().convert() as &Vec<_>) -> Result<Vec<usize>>;
    async fn increment(&self, stream: &str, subject: &str, by: i64) -> Result<i64>;
    async fn counter(&self, stream: &str, subject: &str) -> Result<i64>;
    async fn get(
        &self, stream: &str, by: proto::get_request::By => by.convert()
    ) -> Result<(StoredMessage, Option<proto::Freshness>)>;
    async fn get_by_sequence(&self, stream: &str, shard: u32, sequence: u64) -> Result<StoredMessage>;
    async fn get_last_by_subject(&self, stream: &str, subject: &str) -> Result<StoredMessage>;
    async fn get_first_at_time(&self, stream: &str, shard: u32, time_us: u64) -> Result<StoredMessage>;
    async fn get_many(
        &self, stream: &str, messages: Vec<proto::get_request::By> => messages.convert()
    ) -> Result<Vec<Result<StoredMessage>>>;
    async fn start_verification(&self) -> Result<proto::VerifyDataResponse>;
    async fn verification(&self) -> Result<proto::VerifyDataResponse>;
    async fn accept_loss(&self, batch: &proto::DamagedBatch => &batch.clone().convert()) -> Result<()>;
    fn bucket(&self, name: &str) -> Bucket;
    async fn create_bucket(&self, name: &str, settings: BucketSettings => settings.convert()) -> Result<()>;
    async fn set_bucket_history(&self, name: &str, history: u32) -> Result<()>;
    async fn bucket_stream(&self, name: &str) -> Result<proto::Stream>;
    async fn buckets(&self) -> Result<Vec<String>>;
    async fn delete_bucket(&self, name: &str) -> Result<()>;
    fn of_cluster(&self, name: &str) -> Result<Client>;
    async fn remotes(&self) -> Result<proto::ListRemotesResponse>;
    async fn set_remote(&self, remote: proto::Remote => remote.convert(), renew: bool) -> Result<proto::Remote>;
    async fn remove_remote(&self, name: &str) -> Result<()>;
    async fn create_mirror(&self, request: proto::CreateMirrorRequest => request.convert()) -> Result<proto::Mirror>;
    async fn mirrors(&self, name: Option<&str>) -> Result<proto::ListMirrorsResponse>;
    async fn promote_mirror(&self, name: &str, force: bool) -> Result<proto::Mirror>;
    async fn rejoin_mirror(&self, name: &str) -> Result<proto::RejoinMirrorResponse>;
    async fn detach_mirror(&self, name: &str) -> Result<proto::Mirror>;
    async fn list_quarantined(&self, shard_id: Option<u64>) -> Result<proto::ListQuarantinedResponse>;
    async fn read_quarantined(
        &self, copy: &proto::QuarantinedShard => &copy.clone().convert(), from_sequence: u64
    ) -> Result<proto::ReadQuarantinedResponse>;
    async fn drop_quarantined(&self, shard_id: u64, group_id: u64) -> Result<()>;
    async fn set_link_sharing(&self, cluster: &str, sharing: proto::Sharing => sharing.convert()) -> Result<()>;
    async fn link_policies(&self) -> Result<Vec<proto::LinkPolicy>>;
    async fn protection(&self, cluster: &str) -> Result<proto::GetProtectionResponse>;
    async fn record_failover(&self, request: proto::RecordFailoverRequest => request.convert()) -> Result<()>;
    async fn end_failover(&self, cluster: &str) -> Result<()>;
    async fn protect_region(
        &self, request: proto::ProtectRegionRequest => request.convert()
    ) -> Result<proto::RegionPolicy>;
    async fn unprotect_region(
        &self, request: proto::UnprotectRegionRequest => request.convert()
    ) -> Result<Option<proto::RegionPolicy>>;
    async fn region_status(
        &self, request: proto::GetRegionStatusRequest => request.convert()
    ) -> Result<proto::GetRegionStatusResponse>;
    async fn edit_consumer(&self, stream: &str, config: ConsumerConfig => config.convert()) -> Result<proto::Consumer>;
    async fn edit_stream(&self, config: StreamConfig => config.convert()) -> Result<proto::Stream>;
});

forward!(ClusterEvents {
    async fn next(&mut self) -> Result<Option<proto::ClusterEvent>>;
});

forward!(ShardExport {
    fn piece_bytes(self, bytes: u32) -> Self;
    async fn next(&mut self) -> Result<Option<proto::ExportShardResponse>>;
});
