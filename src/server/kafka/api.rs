//! The supported APIs and their handlers.

use futures_util::FutureExt;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{ApiKey, ApiVersionsResponse};

use crate::error::{Code, Error, Result};
use crate::fetch::Cursors;
use crate::frame::{Frame, Header, Response};
use crate::request::Request;

/// Defines the table of versions and [`serve`]. The connection handles the rows without a method.
macro_rules! apis {
    ($($key:ident $min:literal..=$max:literal $($method:ident)?,)*) => {
        const VERSIONS: &[(ApiKey, i16, i16)] = &[$((ApiKey::$key, $min, $max)),*];

        pub async fn serve(request: &Request<'_>, mut frame: Frame, cursors: &mut Cursors) -> Result<Response> {
            if let Some(response) = crate::legacy::serve(request, &mut frame).await? {
                return Ok(response);
            }
            let header = &request.header;
            let response = match header.key {
                ApiKey::ApiVersions => return versions(header),
                ApiKey::Fetch => request.fetch(frame.decode(header.version)?, cursors).boxed(),
                $($(ApiKey::$key => request.$method(frame.decode(header.version)?).map(|body| header.respond(&body)).boxed(),)?)*
                other => return Err(Error::new(Code::IllegalSaslState, format!("{other:?} must start the connection"))),
            };
            drop(frame);
            response.await
        }
    };
}

apis! {
    Produce 3..=9,
    Fetch 4..=12,
    ListOffsets 1..=6 list_offsets,
    Metadata 0..=12 metadata,
    OffsetCommit 1..=9 offset_commit,
    OffsetFetch 1..=9 offset_fetch,
    FindCoordinator 0..=4 find_coordinator,
    JoinGroup 0..=9 join_group,
    Heartbeat 0..=4 heartbeat,
    LeaveGroup 0..=5 leave_group,
    SyncGroup 0..=5 sync_group,
    DescribeGroups 0..=5 describe_groups,
    ListGroups 0..=5 list_groups,
    SaslHandshake 0..=1,
    ApiVersions 0..=4,
    CreateTopics 2..=7 create_topics,
    DeleteTopics 1..=6 delete_topics,
    DeleteRecords 0..=2 delete_records,
    InitProducerId 0..=4 init_producer_id,
    DescribeAcls 1..=3 describe_acls,
    CreateAcls 1..=3 create_acls,
    DeleteAcls 1..=3 delete_acls,
    DescribeConfigs 0..=4 describe_configs,
    AlterConfigs 0..=2 alter_configs,
    DescribeLogDirs 1..=4 describe_log_dirs,
    SaslAuthenticate 0..=2,
    CreatePartitions 0..=3 create_partitions,
    DeleteGroups 0..=2 delete_groups,
    ElectLeaders 0..=2 elect_leaders,
    IncrementalAlterConfigs 0..=1 incremental_alter_configs,
    AlterPartitionReassignments 0..=0 alter_partition_reassignments,
    ListPartitionReassignments 0..=0 list_partition_reassignments,
    OffsetDelete 0..=0 offset_delete,
    DescribeCluster 0..=1 describe_cluster,
    ConsumerGroupHeartbeat 0..=1 consumer_group_heartbeat,
    ConsumerGroupDescribe 0..=1 consumer_group_describe,
    DescribeTopicPartitions 0..=0 describe_topic_partitions,
}

fn has_version(key: ApiKey, version: i16) -> bool {
    VERSIONS
        .iter()
        .any(|&(known, min, max)| known == key && (min..=max).contains(&version))
}

/// Rejects a request that was not advertised. Its response cannot be encoded, so the connection must be closed.
pub fn supported(key: i16, version: i16) -> Result<ApiKey> {
    let name = match ApiKey::try_from(key) {
        Ok(key) if key == ApiKey::ApiVersions || has_version(key, version) => return Ok(key),
        Ok(key) => format!("{key:?}"),
        Err(()) => format!("API {key}"),
    };
    Err(Error::new(
        Code::UnsupportedVersion,
        format!("version {version} of {name} is not supported"),
    ))
}

pub fn versions(header: &Header) -> Result<Response> {
    let apis = VERSIONS.iter().map(|&(key, min, max)| {
        // Older releases of librdkafka compress only if version 0 of Produce is advertised.
        let min = if key == ApiKey::Produce { 0 } else { min };
        ApiVersion::default()
            .with_api_key(key as i16)
            .with_min_version(min)
            .with_max_version(max)
    });
    let response = ApiVersionsResponse::default().with_api_keys(apis.collect());
    if has_version(header.key, header.version) {
        return header.respond(&response);
    }
    Header {
        version: 0,
        ..header.clone()
    }
    .respond(&response.with_error_code(Code::UnsupportedVersion.code()))
}
