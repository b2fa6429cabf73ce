//! The settings and the retries of an S3 store.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::HttpError;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientConfigKey, RetryConfig};

use super::store::{OUTAGE_RETRY_INTERVAL, OUTAGE_TIMEOUT};
use super::{Error, Location};

/// Timeout of one request. The library's default of 30 s is too short for several full objects on a slow link.
const REQUEST_TIMEOUT: &str = "5m";
/// The retries of a request before its failure counts as an outage.
const BRIEF_RETRIES: usize = 4;
/// An outage is reported once it has lasted this long.
const WARNING_DELAY: Duration = Duration::from_secs(2);

pub(super) type Objects = PrefixStore<AmazonS3>;

/// Only the library knows which responses are worth a retry, and it retries silently. A request therefore starts on a client
/// with few retries, whose error can be shown while a second client keeps retrying.
pub(super) struct Bucket {
    brief: Objects,
    persistent: Objects,
    /// Set by the first success, so that a wrong endpoint fails an interactive command immediately.
    waits_for_outages: AtomicBool,
}

impl Bucket {
    pub(super) fn open(location: &Location, name: &str, prefix: &Path, waits_for_outages: bool) -> Result<Self, Error> {
        let builder = builder(name)?;
        let client = |max_retries, retry_timeout| {
            let backoff = BackoffConfig {
                max_backoff: OUTAGE_RETRY_INTERVAL,
                ..BackoffConfig::default()
            };
            let built = builder
                .clone()
                .with_retry(RetryConfig {
                    backoff,
                    max_retries,
                    retry_timeout,
                })
                .build();
            let built = built.map_err(|e| Error::Open(location.clone(), e.into()))?;
            Ok::<_, Error>(PrefixStore::new(built, prefix.clone()))
        };
        Ok(Bucket {
            brief: client(BRIEF_RETRIES, OUTAGE_RETRY_INTERVAL)?,
            persistent: client(usize::MAX, OUTAGE_TIMEOUT)?,
            waits_for_outages: AtomicBool::new(waits_for_outages),
        })
    }

    /// Performs an idempotent request.
    pub(super) async fn request<T>(
        &self,
        call: impl AsyncFn(&Objects) -> object_store::Result<T>,
        report_outage: impl FnOnce(object_store::Error),
    ) -> object_store::Result<T> {
        let started = Instant::now();
        let first = match call(&self.brief).await {
            Err(error @ object_store::Error::Generic { .. }) if self.waits_for_outages.load(Ordering::Relaxed) => error,
            result => {
                self.waits_for_outages.fetch_or(result.is_ok(), Ordering::Relaxed);
                return result;
            }
        };
        let mut retries = Box::pin(async {
            loop {
                match call(&self.persistent).await {
                    // The library does not retry every transport error, for example in the body of a listing.
                    Err(error) if is_transport_error(&error) && started.elapsed() < OUTAGE_TIMEOUT => {
                        tokio::time::sleep(OUTAGE_RETRY_INTERVAL).await;
                    }
                    result => return result,
                }
            }
        });
        if let Ok(result) = tokio::time::timeout(WARNING_DELAY, &mut retries).await {
            return result;
        }
        report_outage(first);
        retries.await
    }
}

fn is_transport_error(error: &(dyn std::error::Error + 'static)) -> bool {
    // S3 reports a stalled upload with status 400.
    let is_stalled = || error.to_string().contains("<Code>RequestTimeout</Code>");
    error.is::<HttpError>() || is_stalled() || error.source().is_some_and(is_transport_error)
}

pub(super) fn if_found<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Reads the settings from the environment. The library panics on values that are invalid in a URL or a header.
fn builder(bucket: &str) -> Result<AmazonS3Builder, Error> {
    let is_unset = |name| std::env::var(name).unwrap_or_default().is_empty();
    let consists_of = |text: &str, others: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c));
    let invalid = |name, problem| Err(Error::InvalidSetting { name, problem });
    // This fails only if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // Some stores do not support bulk deletes.
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_disable_bulk_delete(true);
    if is_unset("AWS_TIMEOUT") {
        builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT);
    }
    for (name, key) in [
        ("AWS_ACCESS_KEY_ID", AmazonS3ConfigKey::AccessKeyId),
        ("AWS_SECRET_ACCESS_KEY", AmazonS3ConfigKey::SecretAccessKey),
        ("AWS_SESSION_TOKEN", AmazonS3ConfigKey::Token),
    ] {
        if builder
            .get_config_value(&key)
            .is_some_and(|value| value.contains(char::is_control))
        {
            return invalid(name, "contains a line break or another control character");
        }
    }
    let region = builder.get_config_value(&AmazonS3ConfigKey::Region).unwrap_or_default();
    for (name, value) in [("AWS_REGION", region.as_str()), ("the bucket name", bucket)] {
        if !consists_of(value, "-_.:") {
            return invalid(name, "contains an invalid character");
        }
    }
    let allows_http = std::env::var("AWS_ALLOW_HTTP").unwrap_or_default().to_ascii_lowercase();
    let allows_http = ["1", "true", "on", "yes", "y"].contains(&allows_http.as_str());
    for (name, key) in [
        ("AWS_ENDPOINT_URL", AmazonS3ConfigKey::Endpoint),
        ("AWS_ENDPOINT_URL_S3", AmazonS3ConfigKey::S3Endpoint),
    ] {
        let Some(url) = builder.get_config_value(&key) else {
            continue;
        };
        let has_scheme = url.starts_with("https://") || url.starts_with("http://");
        if !has_scheme || !consists_of(&url, "-_.:/[]%~@") || reqwest::Url::parse(&url).is_err() {
            return invalid(name, "must be a URL such as https://s3.example.com");
        }
        if url.starts_with("http://") && !allows_http {
            return Err(Error::InsecureEndpoint);
        }
    }
    Ok(builder)
}
