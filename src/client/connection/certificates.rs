//! Certificate files that are read again after a renewal, and detection of an expired client certificate.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::Engine as _;
use mainstem_protocol::text::Pem;
use time::macros::format_description;
use time::{OffsetDateTime, PrimitiveDateTime};

use super::Connection;
use crate::error::{ClientError, reason};
use crate::{Client, TlsConfig};

/// Minimum interval between two reads of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The TLS settings for new connections, and the files that they come from.
#[derive(Debug, Clone, Default)]
pub(super) struct Certificates {
    ca: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    /// The last usable contents of the files, and when the files were last read. `None` without files.
    loaded: Option<(TlsConfig, Instant)>,
}

/// Reads a PEM file. A pipe can be read only once, so `known` is used for anything but a regular file.
fn read(kind: Pem, path: &Path, known: Option<Vec<u8>>) -> Result<Vec<u8>, ClientError> {
    if let Some(known) = known
        && !path.is_file()
    {
        return Ok(known);
    }
    kind.read(path)
        .map(Vec::from)
        .map_err(|error| ClientError::invalid(reason::BAD_CONFIG, format!("cannot read {}: {error}", path.display())))
}

impl Certificates {
    fn read_into(&self, mut tls: TlsConfig) -> Result<TlsConfig, ClientError> {
        if let Some(ca) = &self.ca {
            tls.ca_pem = Some(read(Pem::Certificates, ca, tls.ca_pem.take())?);
        }
        if let Some((certificate, key)) = &self.identity {
            let known = tls.identity_pem.take().unzip();
            tls.identity_pem = Some((
                read(Pem::Certificates, certificate, known.0)?,
                read(Pem::PrivateKey, key, known.1)?,
            ));
        }
        Ok(tls)
    }
}

impl Client {
    /// Returns a client that uses TLS and trusts the certificate authorities in this PEM file. The client reads the
    /// file again when it changes.
    pub fn with_ca_file(&self, path: impl Into<PathBuf>) -> Result<Self, ClientError> {
        self.with_certificates(|files| files.ca = Some(path.into()))
    }

    /// Returns a client that uses mutual TLS with the certificate chain and private key in these PEM files. The client
    /// reads the files again when they change, and keeps its previous certificate while they are unusable.
    pub fn with_identity_files(
        &self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Result<Self, ClientError> {
        self.with_certificates(|files| files.identity = Some((certificate.into(), key.into())))
    }

    fn with_certificates(&self, change: impl FnOnce(&mut Certificates)) -> Result<Self, ClientError> {
        let old = &self.connection;
        let (mut certificates, mut config) = (old.certificates.lock().clone(), old.config.clone());
        change(&mut certificates);
        let tls = certificates.read_into(old.tls().unwrap_or_default())?;
        config.tls = Some(tls.clone());
        certificates.loaded = Some((tls, Instant::now()));
        Ok(Client {
            connection: Connection::build(
                old.linked.clone(),
                old.bearer.clone(),
                config,
                certificates,
                None,
                old.known_clusters.clone(),
            )?,
            ..self.clone()
        })
    }
}

impl Connection {
    /// Returns the TLS settings for a new connection.
    pub(super) fn tls(&self) -> Option<TlsConfig> {
        let loaded = self.certificates.lock().loaded.clone();
        loaded.map(|(tls, _)| tls).or_else(|| self.config.tls.clone())
    }

    /// Reads the certificate files if that is due. After a change, further calls use new connections, because an
    /// existing channel would reconnect with the old certificate.
    pub(super) fn reload_certificates(&self) {
        let mut certificates = self.certificates.lock();
        let Some((old, _)) = certificates.loaded.take_if(|(_, at)| at.elapsed() >= RELOAD_INTERVAL) else {
            return;
        };
        let renewed = certificates.read_into(old.clone()).and_then(|new| {
            if (&new.ca_pem, &new.identity_pem) == (&old.ca_pem, &old.identity_pem) {
                return Ok(None);
            }
            // During a renewal, the certificate may not match the key yet.
            self.config.endpoint(&self.config.addresses[0], Some(new.clone()))?;
            Ok(Some(new))
        });
        let renewed = renewed.unwrap_or_else(|error| {
            tracing::warn!(%error, "the certificate files are unusable; keeping the previous certificates");
            None
        });
        let has_changed = renewed.is_some();
        certificates.loaded = Some((renewed.unwrap_or(old), Instant::now()));
        drop(certificates);
        if has_changed {
            let addresses = self.addresses.read().clone();
            for address in addresses {
                *address.channel.lock() = None;
            }
        }
    }

    /// Describes the client certificate if it has expired. With TLS 1.3, a server rejects a certificate after the
    /// handshake, and the client often sees only a closed connection.
    pub(super) fn expired_certificate(&self) -> Option<String> {
        let end = not_after(&self.tls()?.identity_pem?.0)?;
        (end < OffsetDateTime::now_utc()).then(|| {
            format!(
                "the client certificate expired on {} at {:02}:{:02} UTC",
                end.date(),
                end.hour(),
                end.minute()
            )
        })
    }
}

/// Splits DER into the contents of its first element and the following elements.
fn split_element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&length, rest) = der.get(1..)?.split_first()?;
    if length < 0x80 {
        return rest.split_at_checked(usize::from(length));
    }
    let (digits, rest) = rest.split_at_checked(usize::from(length & 0x7f))?;
    rest.split_at_checked(
        digits
            .iter()
            .fold(0_usize, |length, digit| (length << 8) | usize::from(*digit)),
    )
}

/// Returns the end of the first certificate's validity (RFC 5280, section 4.1).
fn not_after(pem: &[u8]) -> Option<OffsetDateTime> {
    let text = Pem::Certificates.decode(pem).ok()?;
    let (_, text) = text.split_once("-----BEGIN CERTIFICATE-----")?;
    let text: String = text.split_once('-')?.0.split_whitespace().collect();
    let der = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
    let mut fields = split_element(split_element(&der)?.0)?.0;
    // Skip the optional version, the serial number, the signature algorithm and the issuer.
    for _ in 0..3 + usize::from(fields.first() == Some(&0xa0)) {
        fields = split_element(fields)?.1;
    }
    let validity = split_element(fields)?.0;
    let end = std::str::from_utf8(split_element(split_element(validity)?.1)?.0).ok()?;
    let century = match end.len() {
        13 if end < "50" => "20",
        13 => "19",
        _ => "",
    };
    let format = format_description!("[year][month][day][hour][minute][second]Z");
    Some(
        PrimitiveDateTime::parse(&format!("{century}{end}"), format)
            .ok()?
            .assume_utc(),
    )
}
