//! Reloads certificates at run time, on SIGHUP and when their files change.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::error::{FileError, TlsError};
use super::files::Files;
use super::{AdvertisedAddresses, Certificates};
use crate::base::metric_names as names;
use crate::base::{AlarmKind, Alarms};

/// Interval between checks of the certificate files. A changed file is loaded only once it has the same contents at two
/// consecutive checks, because it may have been half written.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Warnings about a certificate's expiry start at most this long before it expires. For a short-lived certificate, they
/// start when a fifth of its lifetime remains.
const EXPIRY_WARNING_LIMIT: Duration = Duration::from_hours(14 * 24);
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_hours(24);

/// Describes the set of certificates to watch: those of the `tls` or the `gateway` section.
pub struct Watched {
    /// Label that tells the `certificate` alarms of the two configuration sections apart.
    pub subject: &'static str,
    /// Rewrites the `tls.*` setting names in a message to those of the watched section.
    pub named: fn(String) -> String,
    pub expiry_metric: &'static str,
    pub called: AdvertisedAddresses,
    /// Whether the certificate is presented to clients, and not only to other nodes.
    pub serves_clients: bool,
}

impl Watched {
    /// Watches the certificates of the `tls` section.
    pub fn tls(called: AdvertisedAddresses) -> Self {
        Self {
            subject: "",
            named: |text| text,
            expiry_metric: names::NODE_CERTIFICATE_EXPIRY_SECONDS,
            called,
            serves_clients: true,
        }
    }
}

/// Reloads the certificates when their files change, until `stop` is cancelled. Calls `renewed` after each reload.
pub async fn watch(
    certificates: Arc<Certificates>,
    watched: Watched,
    alarms: Alarms,
    renewed: impl Fn(),
    stop: CancellationToken,
) {
    let mut hangups = match signal(SignalKind::hangup()) {
        Ok(hangups) => hangups,
        Err(error) => {
            tracing::error!(%error, "cannot install the SIGHUP handler: certificates will not be reloaded");
            return;
        }
    };
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut renewal = Renewal::default();
    warn_of_key_type(&certificates, &watched);
    loop {
        let requested = tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => false,
            _ = hangups.recv() => true,
        };
        let section = certificates.section.clone();
        let Ok(seen) = tokio::task::spawn_blocking(move || Files::read(&section)).await else {
            // The runtime is shutting down.
            return;
        };
        let before = certificates.current();
        renewal.check(&certificates, &watched, seen, requested);
        if !Arc::ptr_eq(&before, &certificates.current()) {
            warn_of_key_type(&certificates, &watched);
            renewed();
        }
        let expired = renewal.expiry(&certificates, &watched);
        let refused = || certificates.current().peer_rejection(&watched.called);
        let trouble = renewal.error.clone().or(expired).or_else(refused);
        match trouble {
            Some(reason) => alarms.raise_for(AlarmKind::Certificate, watched.subject, (watched.named)(reason)),
            None => alarms.clear_for(AlarmKind::Certificate, watched.subject),
        }
    }
}

fn warn_of_key_type(certificates: &Certificates, watched: &Watched) {
    if watched.serves_clients && certificates.current().own.is_ed25519 {
        tracing::warn!(
            "tls.cert has an Ed25519 key, which grpcio does not support: Python clients will fail the TLS handshake. Use an \
             ECDSA P-256 or RSA key"
        );
    }
}

#[derive(Default)]
struct Renewal {
    /// The contents of the certificate files at the previous check, if they differ from the contents that are in use.
    before: Option<Result<Files, FileError>>,
    /// Whether loading the contents in `before` has already been attempted.
    tried: bool,
    /// The reason why the files could not be loaded.
    error: Option<String>,
    warned: Option<SystemTime>,
}

impl Renewal {
    fn check(
        &mut self,
        certificates: &Certificates,
        watched: &Watched,
        seen: Result<Files, FileError>,
        requested: bool,
    ) {
        if seen.as_ref().is_ok_and(|files| *files == certificates.current().files) {
            if requested {
                tracing::info!("received SIGHUP: the certificates are unchanged");
            }
            (self.before, self.error) = (None, None);
            return;
        }
        let settled = self.before.as_ref() == Some(&seen);
        self.before = Some(seen.clone());
        self.tried &= settled;
        if !requested && !settled {
            return;
        }
        // Rejected files are tried at every check, because a certificate can become valid. Only one failure is logged.
        let is_retry = std::mem::replace(&mut self.tried, true) && !requested;
        match seen
            .map_err(TlsError::from)
            .and_then(|files| certificates.reload(files, &watched.called))
        {
            Ok(()) => {
                let (_, until) = certificates.validity();
                let until = humantime::format_rfc3339_seconds(until);
                tracing::info!(%until, "reloaded the certificates; new connections use them");
                (self.before, self.error) = (None, None);
            }
            Err(error) => {
                let reason = format!("{error}; the previous certificates stay in use");
                if !is_retry {
                    tracing::error!("cannot reload the certificates: {}", (watched.named)(reason.clone()));
                }
                self.error = Some(reason);
            }
        }
    }

    /// Warns when the node's certificate or its CA is about to expire. Returns an alarm message if it is not valid now.
    fn expiry(&mut self, certificates: &Certificates, watched: &Watched) -> Option<String> {
        let (from, own_until) = certificates.validity();
        let root_until = certificates.current().root_expiry().filter(|root| *root < own_until);
        let until = root_until.unwrap_or(own_until);
        let since_epoch = until.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        metrics::gauge!(watched.expiry_metric).set(since_epoch.as_secs_f64());
        let (now, date) = (SystemTime::now(), humantime::format_rfc3339_seconds(until));
        if let Some(problem) = certificates.current().own.validity_problem() {
            return Some(format!(
                "{problem}, so clients and nodes reject it. Renew it, and send the process SIGHUP"
            ));
        }
        let expiring = if root_until.is_some() {
            "the root CA of tls.cert"
        } else {
            "tls.cert"
        };
        if until < now {
            return Some(format!(
                "{expiring} expired on {date}, so most clients reject the node. Renew it, and send the process SIGHUP"
            ));
        }
        let left = until.duration_since(now).unwrap_or_default();
        let lifetime = until.duration_since(from).unwrap_or_default();
        let is_due = self
            .warned
            .is_none_or(|at| now.duration_since(at).unwrap_or_default() >= EXPIRY_WARNING_INTERVAL);
        if left < EXPIRY_WARNING_LIMIT.min(lifetime / 5) && is_due {
            let setting = (watched.named)(expiring.into());
            tracing::warn!("{setting} expires on {date}: renew it, and send the process SIGHUP");
            self.warned = Some(now);
        }
        None
    }
}
