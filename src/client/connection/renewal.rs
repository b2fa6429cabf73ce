//! Moves running sessions to a new key or token, so that rotation does not interrupt them.

use std::collections::HashMap;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::Channel;
use super::key::{Bearer, RELOAD_INTERVAL};
use crate::error::{DOMAIN, reason};
use crate::message;
use crate::wire::v1;
use crate::wire::v1::access_service_client::AccessServiceClient;

const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Renews one session until it is dropped. It is a task, because a program need not poll its session.
pub(super) struct Renewer(JoinHandle<()>);

impl Drop for Renewer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Renewer {
    /// Returns `None` unless the session was opened on a [renewable](Channel::renewable) channel.
    pub(super) fn start(channel: &Channel) -> Option<Self> {
        let destination = channel.destination();
        let (bearer, generation) = destination.credential.clone()?;
        let id = destination.renewal_id.as_ref()?.to_str().ok()?.to_owned();
        let channel = channel.with_destination(destination.clone().for_renewal());
        Some(Self(tokio::spawn(renew(channel, id, bearer, generation))))
    }
}

async fn renew(channel: Channel, renewal_id: String, bearer: Bearer, mut renewed: u64) {
    let request = message!(v1::RenewSessionsRequest { renewal_id });
    let mut client = AccessServiceClient::new(channel);
    loop {
        sleep(RELOAD_INTERVAL).await;
        let generation = bearer.reload(RELOAD_INTERVAL);
        if generation == renewed {
            continue;
        }
        match timeout(RENEW_TIMEOUT, client.renew_sessions(request.clone())).await {
            // If the credential belongs to another user, the session reconnects when its own ends.
            Ok(Ok(_)) => renewed = generation,
            Ok(Err(status)) if status.code() == Code::Unimplemented => return,
            // The new key may not be registered yet.
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

impl Channel {
    /// Returns whether the file has another credential than when this channel was prepared for its call.
    pub(super) fn has_newer_credential(&self) -> bool {
        let credential = self.destination().credential.as_ref();
        credential.is_some_and(|(bearer, generation)| bearer.reload(Duration::ZERO) != *generation)
    }

    /// Makes the rejection of a session's credential retryable if the file has a newer one.
    pub(super) fn retryable_if_rotated(&self, status: Status) -> Status {
        let info = status.get_details_error_info();
        if info.is_some_and(|info| info.reason == reason::BAD_CREDENTIAL) && self.has_newer_credential() {
            return rotated(status.message());
        }
        status
    }
}

/// Returns the error of an attempt whose credential has been replaced.
pub(super) fn rotated(message: &str) -> Status {
    let retry = HashMap::from([("retry".to_owned(), "did_not_happen".to_owned())]);
    let details = ErrorDetails::with_error_info(reason::BAD_CREDENTIAL, DOMAIN, retry);
    Status::with_error_details(Code::Unavailable, message, details)
}
