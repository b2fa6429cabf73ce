//! The settings of an S3 client.

use object_store::ClientConfigKey;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};

use super::{Bucket, SetupError};

/// Timeout of one request. The library's default of 30 s is too short for several full objects on a slow link.
const REQUEST_TIMEOUT: &str = "5m";

pub fn if_found<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Takes the settings that the bucket does not name from the environment. The library panics on values that are invalid in a
/// URL or a header.
pub fn builder(bucket: &Bucket) -> Result<AmazonS3Builder, SetupError> {
    let is_unset = |name| std::env::var(name).unwrap_or_default().is_empty();
    let consists_of = |text: &str, others: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c));
    let invalid = |name, problem| Err(SetupError::InvalidSetting { name, problem });
    // The HTTP client needs an installed provider.
    mainstem_tls::provider();
    // Some stores do not support bulk deletes.
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(&bucket.name)
        .with_disable_bulk_delete(true);
    if let Some(region) = &bucket.region {
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = &bucket.endpoint {
        builder = builder
            .with_endpoint(endpoint)
            .with_config(AmazonS3ConfigKey::S3Endpoint, endpoint)
            .with_virtual_hosted_style_request(false);
    }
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
    for (name, value) in [
        ("AWS_REGION", region.as_str()),
        ("the bucket name", bucket.name.as_str()),
    ] {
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
            return Err(SetupError::InsecureEndpoint);
        }
    }
    check_trust_store(builder)
}

/// Without system CA certificates, the library fails with "builder error", even for an endpoint that does not use TLS.
/// The error has no distinct type, so this function checks whether a client that trusts no CA can be built instead.
fn check_trust_store(builder: AmazonS3Builder) -> Result<AmazonS3Builder, SetupError> {
    let key = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
    let without_roots = builder.clone().with_config(key, "true");
    if builder.clone().build().is_ok() || without_roots.clone().build().is_err() {
        return Ok(builder);
    }
    let endpoint = builder
        .get_config_value(&AmazonS3ConfigKey::S3Endpoint)
        .or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
    if endpoint.is_some_and(|url| url.starts_with("http://")) {
        Ok(without_roots)
    } else {
        Err(SetupError::NoTrustStore)
    }
}
