//! Access control at startup: closes a new cluster that other machines can reach, keeps a node from serving in an access
//! mode that its listeners make unsafe, and recovers a lost admin key.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tonic::transport::Endpoint;

use super::config::rules::is_loopback;
use super::config::{ClientAuth, Config};
use super::engine::{Context, StartError};
use super::stored_access::StoredAccess;
use super::token::Token;
use crate::base::blocking::run_blocking;
use crate::base::{RetryClass, Tasks};
use crate::control::membership::read_admin_key;
use crate::control::mode_limits::{ModeConflict, ModeLimits};
use crate::control::{AdminError, Control, Origin};
use crate::model::access::ApiKey;
use crate::storage::Secret;
use crate::wire::connector::{self, Connector};
use crate::wire::internal::meta_command::Op;
use crate::wire::v1::access_service_client::AccessServiceClient;
use crate::wire::v1::{AccessMode, WhoAmIRequest};

/// Delay between attempts to recover the admin key while the catalog is unavailable.
const RECOVERY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a running node compares the access mode with its configuration.
const MODE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that a starting node waits for another node to report the access mode.
const MODE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The change that a starting node makes to the access mode of its existing cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ModeChange {
    Keep,
    /// The cluster's only node moves from loopback to the network, so that other nodes can join.
    Close,
}

/// Returns the setting and the address of a client listener that other machines can reach.
pub(super) fn network_listener(config: &Config) -> Option<(&'static str, SocketAddr)> {
    [
        ("listen.client", Some(config.listen.client)),
        ("nats.listen", config.nats.listen),
        ("nats.websocket", config.nats.websocket),
        ("kafka.listen", config.kafka.listen),
    ]
    .into_iter()
    .filter_map(|(setting, address)| Some((setting, address?)))
    .find(|(_, address)| !is_loopback(*address))
}

/// Like [`network_listener`], unless every client needs a certificate.
fn unauthenticated_listener(config: &Config) -> Option<(&'static str, SocketAddr)> {
    network_listener(config).filter(|_| config.tls.client_auth != ClientAuth::Required)
}

/// Returns true if other machines can connect without a certificate, and the cluster allows them every request.
pub(super) fn is_exposed(config: &Config, control: &Control) -> bool {
    let is_open = control
        .current_access()
        .is_some_and(|access| access.mode() != AccessMode::Closed);
    is_open && unauthenticated_listener(config).is_some()
}

/// Returns the limits that the client and gateway listeners impose.
pub(super) fn listener_limits(config: &Config) -> ModeLimits {
    let mut conflicts = Vec::new();
    if !config.cluster.allow_open
        && let Some((setting, address)) = unauthenticated_listener(config)
    {
        conflicts.push(ModeConflict::NetworkClients { setting, address });
    }
    if config.gateway.cert.is_none()
        && !config.gateway.unauthenticated
        && let Some(address) = config.gateway.listen
    {
        conflicts.push(ModeConflict::UnauthenticatedGateway { address });
    }
    ModeLimits(conflicts)
}

/// Returns the limits of all listeners. `has_token` is ignored on a standalone node.
pub(super) fn mode_limits(config: &Config, has_token: bool) -> ModeLimits {
    let mut limits = listener_limits(config);
    if config.listen.peer.is_some() && !has_token && !config.cluster.token_optional {
        limits.0.push(ModeConflict::NoToken);
    }
    limits
}

/// Fails if the node could not serve in its cluster's access mode. Changes nothing in the data directory.
pub(super) async fn check_before_start(context: &Context) -> Result<ModeChange, StartError> {
    let config = &context.config;
    let has_token = Token::file(config).is_some();
    let (limits, dir) = (mode_limits(config, has_token), config.node.data_dir.clone());
    if closes_new_cluster(config)
        && founds_if_new(config)
        && !dir.join(crate::storage::IDENTITY_FILE).exists()
        && let Some(conflict) = listener_limits(config).conflict(AccessMode::Closed)
    {
        return Err(StartError::Unsafe(format!(
            "the new cluster would be closed: {conflict}"
        )));
    }
    if limits.0.is_empty() {
        return Ok(ModeChange::Keep);
    }
    let read = move || StoredAccess::read(&dir, |flushed| limits.conflict(flushed.mode).is_none());
    let stored = run_blocking(read).await;
    let Some(stored) = stored.map_err(|error| StartError::Failed(error.to_string()))? else {
        return Ok(ModeChange::Keep);
    };
    // The only node of a cluster generates a token.
    let limits = mode_limits(config, has_token || stored.client_addresses.len() <= 1);
    let Some(conflict) = limits.conflict(stored.mode) else {
        return Ok(ModeChange::Keep);
    };
    if stored.mode != AccessMode::Closed && is_growing(config, &stored) && limits.conflict(AccessMode::Closed).is_none()
    {
        if let Some(path) = &config.cluster.admin_key_file {
            read_admin_key(path).map_err(|error| StartError::Unsafe(error.to_string()))?;
        }
        return Ok(ModeChange::Close);
    }
    // The mode may have changed while this node was stopped. A wrong response is harmless, because the node then serves
    // nothing, and stops when it has caught up.
    let others = stored
        .client_addresses
        .iter()
        .filter(|(name, _)| **name != config.node.name);
    let modes = join_all(others.map(|(_, address)| query_mode(context, address))).await;
    if modes.into_iter().flatten().any(|mode| limits.conflict(mode).is_none()) {
        return Ok(ModeChange::Keep);
    }
    let mode = crate::wire::access::mode_name(stored.mode);
    Err(StartError::Unsafe(format!(
        "the cluster is {mode}, but {conflict}. The data was not changed"
    )))
}

fn closes_new_cluster(config: &Config) -> bool {
    config.cluster.admin_key_file.is_some() || (!config.cluster.allow_open && network_listener(config).is_some())
}

/// Returns whether the node creates a cluster if its data directory is empty, without asking other nodes.
pub(super) fn founds_if_new(config: &Config) -> bool {
    config.listen.peer.is_none() || (config.cluster.bootstrap && config.cluster.join.is_none())
}

/// Returns whether the only node of a cluster has moved its client listener off loopback, and now accepts peers. An
/// upgrade alone changes no address, so it never closes a cluster.
fn is_growing(config: &Config, stored: &StoredAccess) -> bool {
    let is_local = |address: &str| {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        host == "localhost" || address.parse().is_ok_and(is_loopback)
    };
    let advertised = config.listen.advertise_client.as_ref();
    config.listen.peer.is_some()
        && !is_loopback(config.listen.client)
        && advertised.is_none_or(|addresses| !is_local(addresses.first()))
        && stored.client_addresses.len() == 1
        && stored.client_addresses.values().all(|address| is_local(address))
}

/// Asks the node with this client address for the access mode.
async fn query_mode(context: &Context, address: &str) -> Option<AccessMode> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    let dial = context.certificates.as_ref().and_then(|all| all.dial()).map(|dial| {
        let address = address.to_owned();
        Connector::new(move || dial.dial(&address))
    });
    let query = async {
        let channel = connector::connect(&endpoint, dial).await.ok()?;
        let response = AccessServiceClient::new(channel)
            .who_am_i(WhoAmIRequest::default())
            .await;
        Some(response.ok()?.into_inner().mode())
    };
    tokio::time::timeout(MODE_QUERY_TIMEOUT, query).await.ok()?
}

/// Returns the file with the key of the first administrator, or `None` if a cluster that this node creates is open.
/// Generates the key if `is_needed` and no file is configured. Blocks on disk I/O.
pub(super) fn first_key_file(config: &Config, is_needed: bool) -> io::Result<Option<PathBuf>> {
    if config.cluster.admin_key_file.is_some() || !closes_new_cluster(config) {
        return Ok(config.cluster.admin_key_file.clone());
    }
    let path = Secret::AdminKey.path(&config.node.data_dir);
    if is_needed && !path.exists() {
        Secret::AdminKey.store(&config.node.data_dir, ApiKey::generate().expose())?;
        tracing::warn!(
            file = %path.display(),
            "other machines can reach this node, so the cluster is closed; generated the key of the user `admin`"
        );
    }
    Ok(Some(path))
}

/// Gives `key` to the user `admin`, and closes the cluster.
pub(super) async fn close(key: &ApiKey, control: &Control) -> Result<(), AdminError> {
    control.recover_admin(key).await?;
    let op = Op::SetAccessMode(AccessMode::Closed.into());
    control.access().commit(Origin::default(), op).await?;
    tracing::warn!("closed the cluster, because other machines can now reach it; clients need a key");
    Ok(())
}

/// Completes when the cluster's current access mode conflicts with this node's configuration.
pub(super) async fn wait_for_conflict(control: &Control) -> ModeConflict {
    loop {
        // This node's copy of the catalog may be stale.
        if control.mode_conflict().is_some()
            && control.catch_up().await.is_ok()
            && let Some(conflict) = control.mode_conflict()
        {
            return conflict;
        }
        tokio::time::sleep(MODE_POLL_INTERVAL).await;
    }
}

/// Logs a warning if the configured admin key has had no effect.
pub(super) fn warn_about_unused_key(config: &Config, control: &Control) {
    let access = control.current_access();
    if config.cluster.admin_key_file.is_some() && access.is_some_and(|access| access.mode() != AccessMode::Closed) {
        tracing::warn!(
            "the cluster is not closed, although cluster.admin_key_file is set: that setting applies only to a new \
             cluster; to require keys, run `mainstem user create admin --role admin` and then `mainstem access close`"
        );
    }
}

/// Gives `key` to the user `admin`. If the catalog has no quorum, keeps trying in the background.
pub(super) async fn recover_admin(key: ApiKey, control: Arc<Control>, tasks: &Tasks) {
    if let Err(error) = try_recover_admin(&key, &control).await {
        tracing::warn!(%error, "cannot recover the admin key yet; retrying");
        run_until_stopped("admin key recovery", tasks, async move {
            while try_recover_admin(&key, &control).await.is_err() {
                tokio::time::sleep(RECOVERY_RETRY_DELAY).await;
            }
        });
    }
}

/// Makes one attempt and logs its result. Returns an error only if another attempt may succeed.
async fn try_recover_admin(key: &ApiKey, control: &Control) -> Result<(), AdminError> {
    let key_id = key.id();
    match control.recover_admin(key).await {
        Ok(true) => tracing::warn!(
            key_id,
            "recovered the admin key: it belongs to the user `admin`; remove --recover-admin before the next start"
        ),
        Ok(false) => tracing::error!(
            key_id,
            "ignoring --recover-admin: this key was recovered before and has lost its rights since; remove the flag, \
             or pass a new key"
        ),
        Err(error) if error.retry_class() == RetryClass::CannotWork => {
            tracing::error!(key_id, %error, "cannot recover the admin key");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

fn run_until_stopped(name: &'static str, tasks: &Tasks, work: impl Future<Output = ()> + Send + 'static) {
    let work = tasks.token().run_until_cancelled_owned(work);
    tasks.spawn(name, async move {
        work.await;
    });
}
