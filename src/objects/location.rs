//! The syntax of locations.

use std::fmt;
use std::path::PathBuf;

use object_store::path::Path;

use super::SetupError;

/// Where objects are stored. The enum is exhaustive, because each kind of location needs its own backend.
#[derive(Debug, Clone)]
pub enum Location {
    Directory(PathBuf),
    S3 { bucket: Box<Bucket>, prefix: Path },
}

/// An S3 bucket. Its region and endpoint take precedence over those of the environment.
#[derive(Debug, Clone)]
pub struct Bucket {
    pub(super) name: String,
    pub(super) region: Option<String>,
    /// The scheme, the host and the port.
    pub(super) endpoint: Option<String>,
}

fn invalid(problem: impl Into<String>) -> SetupError {
    SetupError::InvalidLocation(problem.into())
}

/// Parses a directory, `file://DIRECTORY`, `s3://BUCKET/PREFIX` or `https://HOST/BUCKET/PREFIX`. `@REGION` can follow the
/// bucket. A prefix can contain any character, so a query would change the meaning of existing locations.
pub fn location(text: &str) -> Result<Location, SetupError> {
    match text.split_once("://") {
        None if !text.is_empty() => Ok(Location::Directory(text.into())),
        Some(("file", path)) if path.starts_with('/') => Ok(Location::Directory(path.into())),
        Some(("s3", path)) => in_bucket(path, None),
        Some((scheme @ ("https" | "http"), rest)) => {
            let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
            in_bucket(path, Some(endpoint(scheme, host)?))
        }
        _ => Err(invalid(
            "expected a directory, s3://BUCKET/PREFIX or https://HOST/BUCKET/PREFIX",
        )),
    }
}

/// Returns the canonical form of an endpoint. Locations are shown and logged, so they must not contain credentials.
fn endpoint(scheme: &str, host: &str) -> Result<String, SetupError> {
    let is_plain = host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c));
    match reqwest::Url::parse(&format!("{scheme}://{host}")) {
        Ok(url) if is_plain => Ok(url.origin().ascii_serialization()),
        Ok(_) | Err(_) => Err(invalid(
            "the endpoint must be HOST or HOST:PORT; credentials come from the AWS_* variables",
        )),
    }
}

fn in_bucket(path: &str, endpoint: Option<String>) -> Result<Location, SetupError> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let (name, region) = match bucket.split_once('@') {
        Some((name, region)) => (name, Some(region)),
        None => (bucket, None),
    };
    if name.is_empty() {
        return Err(invalid(
            "the bucket name is missing; expected s3://BUCKET/PREFIX or https://HOST/BUCKET/PREFIX",
        ));
    }
    let is_region =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    if region.is_some_and(|region| name.contains(':') || !is_region(region)) {
        return Err(invalid(
            "expected BUCKET@REGION, such as acme@eu-west-1; credentials come from the AWS_* variables",
        ));
    }
    Ok(Location::S3 {
        bucket: Box::new(Bucket {
            name: name.to_owned(),
            region: region.map(str::to_owned),
            endpoint,
        }),
        prefix: Path::parse(prefix).map_err(|e| invalid(format!("invalid prefix: {e}")))?,
    })
}

impl Location {
    /// Returns the location of a folder in this one. `folder` can have several levels.
    pub fn join(&self, folder: &str) -> Self {
        match self {
            Location::Directory(path) => Location::Directory(path.join(folder)),
            Location::S3 { bucket, prefix } => Location::S3 {
                bucket: bucket.clone(),
                prefix: Path::from_iter(prefix.parts().chain(Path::from(folder).parts())),
            },
        }
    }

    /// Returns a location that does not depend on the working directory.
    pub fn absolute(&self) -> Self {
        match self {
            Location::Directory(path) => {
                Location::Directory(std::path::absolute(path).unwrap_or_else(|_| path.clone()))
            }
            Location::S3 { .. } => self.clone(),
        }
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.endpoint {
            Some(endpoint) => write!(f, "{endpoint}/{}", self.name)?,
            None => write!(f, "s3://{}", self.name)?,
        }
        self.region.iter().try_for_each(|region| write!(f, "@{region}"))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory(path) => write!(f, "{}", path.display()),
            Location::S3 { bucket, prefix } if prefix.is_root() => write!(f, "{bucket}"),
            Location::S3 { bucket, prefix } => write!(f, "{bucket}/{prefix}"),
        }
    }
}
