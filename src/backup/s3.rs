//! The retries of an S3 store.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mainstem_objects::s3::builder;
use object_store::aws::AmazonS3;
use object_store::client::HttpError;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, RetryConfig};

use super::store::{OUTAGE_RETRY_INTERVAL, OUTAGE_TIMEOUT};
use super::{Error, Location};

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
