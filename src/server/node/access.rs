//! Access control at startup: recovers a lost admin key, and warns about a cluster that is not closed.

use std::sync::Arc;
use std::time::Duration;

use super::config::rules::is_loopback;
use super::config::{ClientAuth, Config};
use crate::base::{RetryClass, Tasks};
use crate::control::{AdminError, Control};
use crate::model::access::ApiKey;
use crate::wire::v1::AccessMode;

/// Delay between attempts to recover the admin key while the catalog is unavailable.
const RECOVERY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a starting node checks whether it has loaded the access mode.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns true if other machines can connect without a certificate, and the cluster allows them every request.
pub(super) fn is_exposed(config: &Config, control: &Control) -> bool {
    let is_open = control
        .current_access()
        .is_some_and(|access| access.mode() != AccessMode::Closed);
    let is_local = is_loopback(config.listen.client)
        && config.kafka.listen.is_none_or(is_loopback)
        && config.nats.listen.is_none_or(is_loopback)
        && config.nats.websocket.is_none_or(is_loopback);
    is_open && !is_local && config.tls.client_auth != ClientAuth::Required
}

/// Logs a warning if the cluster is not closed although the configuration suggests that it should be. Waits in the
/// background if the node has not received the catalog yet.
pub(super) fn warn_if_open(config: Arc<Config>, control: Arc<Control>, tasks: &Tasks) {
    let check = move || {
        let Some(access) = control.current_access() else {
            return false;
        };
        if access.mode() == AccessMode::Closed {
            return true;
        }
        if config.cluster.admin_key_file.is_some() {
            tracing::warn!(
                "the cluster is not closed, although cluster.admin_key_file is set: the cluster was created without \
                 that setting, so the key has no effect; to require keys, run `mainstem user create admin --role \
                 admin` and then `mainstem access close`"
            );
        }
        if !is_loopback(config.listen.client) {
            tracing::warn!(
                "the cluster is not closed: every client that can connect to {} can read and delete all streams; to \
                 require keys, see `mainstem access --help`",
                config.listen.client
            );
        }
        true
    };
    if !check() {
        run_until_stopped("open cluster warning", tasks, async move {
            while !check() {
                tokio::time::sleep(LOAD_POLL_INTERVAL).await;
            }
        });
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
