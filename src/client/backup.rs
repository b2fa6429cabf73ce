//! The calls that export and restore streams and access rules. The caller stores the exported data.

use bytes::Bytes;

use super::admin::{request_id, required};
use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::Client;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::backup_service_client::BackupServiceClient;
use crate::wire::v1::kafka_import_service_client::KafkaImportServiceClient;

fn backup(channel: Channel) -> BackupServiceClient<Channel> {
    BackupServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

fn kafka_import(channel: Channel) -> KafkaImportServiceClient<Channel> {
    KafkaImportServiceClient::new(channel)
}

/// Returns the namespace and the name of a stream.
fn name_of(stream: &v1::Stream) -> (String, String) {
    let spec = stream.spec.as_ref();
    spec.map(|spec| (spec.namespace.clone(), spec.name.clone()))
        .unwrap_or_default()
}

/// An export of one shard, returned by [`Client::export_shard`].
#[derive(Debug)]
pub struct ShardExport {
    client: Client,
    /// The next request, or `None` after the last response.
    request: Option<v1::ExportShardRequest>,
}

impl ShardExport {
    /// Sets the preferred size of a piece. The default and the maximum are 4 MiB.
    pub fn piece_bytes(mut self, bytes: u32) -> Self {
        if let Some(request) = &mut self.request {
            request.piece_bytes = bytes;
        }
        self
    }

    /// Returns the next response, or `None` after the response that has `done` set. It can be called again after an
    /// error.
    pub async fn next(&mut self) -> Result<Option<v1::ExportShardResponse>, ClientError> {
        let Some(request) = &self.request else {
            return Ok(None);
        };
        let client = &self.client;
        let call = async |c| backup(c).export_shard(client.request(request.clone())).await;
        let response = client.connection.call(Idempotency::Safe, call).await?;
        if response.done.is_some() {
            self.request = None;
        } else if response.cursor.is_empty() {
            return Err(ClientError::bad_response("the export ended without a result"));
        } else if let Some(request) = &mut self.request {
            request.cursor = Bytes::copy_from_slice(&response.cursor);
        }
        Ok(Some(response))
    }
}

impl Client {
    /// Starts an export of one shard. Pass the `continuation` of the previous export to get only the newer messages,
    /// or an empty value to get all messages.
    pub fn export_shard(&self, stream: &v1::Stream, shard: u32, continuation: Bytes) -> ShardExport {
        let (namespace, name) = name_of(stream);
        ShardExport {
            client: self.clone(),
            request: Some(message!(v1::ExportShardRequest {
                namespace,
                name,
                stream_id: stream.stream_id.clone(),
                shard,
                continuation,
            })),
        }
    }

    /// Creates the stream that a backup is restored into, or returns the progress of an earlier attempt.
    pub async fn begin_restore(
        &self,
        mut request: v1::BeginRestoreRequest,
    ) -> Result<v1::BeginRestoreResponse, ClientError> {
        if let Some(spec) = &mut request.spec
            && spec.namespace.is_empty()
        {
            spec.namespace = self.namespace();
        }
        let call = async |c| backup(c).begin_restore(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Stores exported pieces in a shard of the stream that [`begin_restore`](Self::begin_restore) returned. Batches
    /// that were appended after `until_us` are left out.
    pub async fn restore_shard(
        &self,
        stream: &v1::Stream,
        shard: u32,
        pieces: Vec<v1::BackupPiece>,
        until_us: Option<u64>,
    ) -> Result<v1::RestoreShardResponse, ClientError> {
        self.restore_shard_after(stream, shard, pieces, until_us, None).await
    }

    /// Like [`restore_shard`](Self::restore_shard), but can be called while the previous call is in flight. See
    /// [`RestoreShardRequest::after`](v1::RestoreShardRequest::after) for the conditions.
    pub async fn restore_shard_after(
        &self,
        stream: &v1::Stream,
        shard: u32,
        pieces: Vec<v1::BackupPiece>,
        until_us: Option<u64>,
        after: Option<u64>,
    ) -> Result<v1::RestoreShardResponse, ClientError> {
        let (namespace, name) = name_of(stream);
        let request = message!(v1::RestoreShardRequest {
            namespace,
            name,
            stream_id: stream.stream_id.clone(),
            shard,
            pieces,
            until_us,
            after,
        });
        let call = async |c| backup(c).restore_shard(self.request(request.clone())).await;
        // Each shard has its own leader.
        let key = format!("{}/{shard}", stream.stream_id);
        let response = self.connection.call_leader(&key, Idempotency::Safe, call).await?;
        if let Some(leader) = &response.leader {
            self.connection.follow(&key, leader);
        }
        Ok(response)
    }

    /// Converts the JSON configuration of a JetStream stream, and checks that its consumers can be imported.
    pub async fn convert_nats_stream(
        &self,
        config: String,
        consumers: Vec<String>,
    ) -> Result<v1::StreamSpec, ClientError> {
        let request = message!(v1::ConvertNatsStreamRequest {
            namespace: self.namespace(),
            config,
            consumers,
        });
        let call = async |c| backup(c).convert_nats_stream(self.request(request.clone())).await;
        let response = self.connection.call(Idempotency::Safe, call).await?;
        response
            .spec
            .ok_or_else(|| ClientError::bad_response("the response has no spec"))
    }

    /// Stores data of a JetStream stream in the stream that [`begin_restore`](Self::begin_restore) returned.
    pub async fn import_nats(
        &self,
        stream: &v1::Stream,
        content: v1::import_nats_request::Content,
    ) -> Result<v1::RestoreShardResponse, ClientError> {
        let (namespace, name) = name_of(stream);
        let request = message!(v1::ImportNatsRequest {
            namespace,
            name,
            stream_id: stream.stream_id.clone(),
            content: Some(content),
            dry_run: None,
        });
        let call = async |c| backup(c).import_nats(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Checks that [`import_nats`](Self::import_nats) would accept `content` for the stream `name`. Stores nothing.
    pub async fn check_nats_import(
        &self,
        name: &str,
        dry_run: v1::NatsDryRun,
        content: v1::import_nats_request::Content,
    ) -> Result<(), ClientError> {
        let request = message!(v1::ImportNatsRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
            stream_id: String::new(),
            content: Some(content),
            dry_run: Some(dry_run),
        });
        let call = async |c| backup(c).import_nats(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }

    /// Converts the settings of a Kafka topic, and lists the obstacles to its import.
    pub async fn convert_kafka_topic(
        &self,
        mut request: v1::ConvertKafkaTopicRequest,
    ) -> Result<v1::ConvertKafkaTopicResponse, ClientError> {
        request.namespace = self.namespace();
        let call = async |c| kafka_import(c).convert_kafka_topic(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Stores data of a Kafka partition in the stream that [`begin_restore`](Self::begin_restore) returned. If `stream` has
    /// a spec but no ID, the records are only checked.
    pub async fn import_kafka(
        &self,
        stream: &v1::Stream,
        partition: u32,
        content: v1::import_kafka_request::Content,
    ) -> Result<v1::ImportKafkaResponse, ClientError> {
        let (namespace, name) = name_of(stream);
        let request = message!(v1::ImportKafkaRequest {
            namespace,
            name,
            stream_id: stream.stream_id.clone(),
            partition,
            content: Some(content),
            dry_run: stream.spec.clone().filter(|_| stream.stream_id.is_empty()),
        });
        let call = async |c| kafka_import(c).import_kafka(self.request(request.clone())).await;
        let key = format!("{}/{partition}", stream.stream_id);
        let response = self.connection.call_leader(&key, Idempotency::Safe, call).await?;
        if let Some(leader) = &response.leader {
            self.connection.follow(&key, leader);
        }
        Ok(response)
    }

    /// Makes a restored stream available, provided that each of its shards is in the expected state.
    pub async fn finish_restore(
        &self,
        stream: &v1::Stream,
        shards: Vec<v1::RestoredShard>,
    ) -> Result<v1::Stream, ClientError> {
        let (namespace, name) = name_of(stream);
        let request = message!(v1::FinishRestoreRequest {
            namespace,
            name,
            stream_id: stream.stream_id.clone(),
            shards,
        });
        let call = async |c| backup(c).finish_restore(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.stream)
    }

    /// Returns the users with the hashes of their keys, the roles, the issuers and the namespace quotas. Needs the action
    /// `backup`.
    pub async fn export_access(&self) -> Result<v1::AccessBackup, ClientError> {
        let (users, carried_users) = (self.export_users(false).await?, self.export_users(true).await?);
        let mut roles = self.list_roles().await?;
        roles.retain(|role| !role.built_in);
        let quotas = self.namespace_quotas().await?.into_iter();
        Ok(message!(v1::AccessBackup {
            users,
            carried_users,
            roles,
            issuers: self.list_issuers().await?,
            quotas: quotas.filter_map(|usage| usage.quota).collect(),
        }))
    }

    async fn export_users(&self, carried: bool) -> Result<Vec<v1::User>, ClientError> {
        let (mut users, mut page_token) = (Vec::new(), String::new());
        loop {
            let request = message!(v1::ExportUsersRequest { page_token, carried });
            let call = async |c| backup(c).export_users(self.request(request.clone())).await;
            let mut page = self.connection.call(Idempotency::Safe, call).await?;
            users.append(&mut page.users);
            if page.next_page_token.is_empty() {
                return Ok(users);
            }
            page_token = page.next_page_token;
        }
    }

    /// Creates the roles, issuers, users and quotas that this cluster does not have. Existing ones are never changed.
    /// Users return without the credentials that this cluster remembers as revoked or removed.
    ///
    /// Returns the entries that were skipped, such as `user billing`: those that exist with other settings, removed
    /// issuers, and those that depend on a skipped role or issuer, because its namesake could give other access. A user
    /// that also has other credentials loses only its token matches of a skipped issuer.
    pub async fn restore_access(&self, access: &v1::AccessBackup) -> Result<Vec<String>, ClientError> {
        let mut skipped = Vec::new();
        let mut skipped_roles = Vec::new();
        for role in &access.roles {
            match self.create_role(role.clone()).await {
                Ok(_) => {}
                Err(error) if error.reason == "ROLE_DIFFERS" => {
                    skipped.push(format!("role {}", role.name));
                    skipped_roles.push(&role.name);
                }
                Err(error) => return Err(error),
            }
        }
        let mut skipped_issuers = Vec::new();
        for issuer in &access.issuers {
            let has_skipped_role = issuer
                .group_roles
                .iter()
                .any(|given| skipped_roles.contains(&&given.role));
            if has_skipped_role || !self.restore_issuer(issuer).await? {
                skipped.push(format!("issuer {}", issuer.name));
                skipped_issuers.push(issuer.name.clone());
            }
        }
        for user in &access.users {
            let (mut user, mut omitted) = (user.clone(), Vec::new());
            let entry = format!("user {}", user.name);
            user.credentials.retain(|held| match &held.kind {
                Some(v1::credential::Kind::Token(token)) if skipped_issuers.contains(&token.issuer) => {
                    omitted.push(format!("token match {token} of {entry}"));
                    false
                }
                _ => true,
            });
            // A user without other credentials stays missing, so that a later restore can create it whole.
            let is_unusable = !omitted.is_empty() && user.credentials.is_empty();
            if is_unusable || user.roles.iter().any(|role| skipped_roles.contains(&role)) {
                skipped.push(entry);
                continue;
            }
            match self.send_user(user, true).await {
                Ok(_) => skipped.append(&mut omitted),
                Err(error) if error.code == tonic::Code::AlreadyExists => skipped.push(entry),
                Err(error) => return Err(error),
            }
        }
        let existing = self.namespace_quotas().await?;
        for quota in &access.quotas {
            let mut quotas = existing.iter().filter_map(|usage| usage.quota.as_ref());
            match quotas.find(|own| own.namespace == quota.namespace) {
                None => drop(self.set_namespace_quota(quota.clone()).await?),
                Some(own) if own == quota => {}
                Some(_) => skipped.push(format!("quota {}", quota.namespace)),
            }
        }
        Ok(skipped)
    }

    /// Returns `false` if the issuer exists with other settings, or was removed.
    async fn restore_issuer(&self, issuer: &v1::Issuer) -> Result<bool, ClientError> {
        let request = message!(v1::SetIssuerRequest {
            issuer: Some(issuer.clone()),
            restored: true,
        });
        match self.send_issuer(request).await {
            Err(error) if error.code == tonic::Code::AlreadyExists => Ok(false),
            response => response.map(|_| true),
        }
    }

    /// Records a successful run of a backup, so that the cluster can report when the next run is overdue.
    pub async fn record_backup(&self, record: v1::BackupRecord) -> Result<(), ClientError> {
        let request = message!(v1::RecordBackupRequest {
            backup: Some(record),
            request_id: request_id(),
        });
        let call = async |c| backup(c).record_backup(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }

    /// Lists the last successful run of each backup.
    pub async fn backups(&self) -> Result<v1::ListBackupsResponse, ClientError> {
        let call = async |c| {
            backup(c)
                .list_backups(self.request(v1::ListBackupsRequest::default()))
                .await
        };
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Deletes the cluster's record of a backup, so that it is no longer reported as overdue.
    pub async fn forget_backup(&self, name: &str) -> Result<(), ClientError> {
        let request = message!(v1::ForgetBackupRequest {
            name: name.to_owned(),
            request_id: request_id(),
        });
        let call = async |c| backup(c).forget_backup(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }
}
