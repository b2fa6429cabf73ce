//! Reads the PEM files of certificates, keys and CAs, and builds the TLS configurations from them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mainstem_protocol::text::Pem;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};

use super::super::config::{ClientAuth, TlsSection};
use super::error::{FileError, TlsError};
use super::fault;

const ALPN_H2: &[u8] = b"h2";

/// The decoded contents of the certificate, key and CA files.
#[derive(Clone, PartialEq, Eq)]
pub struct Files {
    cert: Vec<u8>,
    key: Vec<u8>,
    client_ca: Option<Vec<u8>>,
    peer_ca: Option<Vec<u8>>,
}

impl Files {
    /// Reads the files with blocking I/O.
    pub fn read(section: &TlsSection) -> Result<Self, FileError> {
        let needed = |key: &'static str, kind, path: &Option<PathBuf>| match path {
            Some(path) => pem(key, kind, path),
            None => Err(FileError::NotSet { key }),
        };
        let given = |key: &'static str, path: &Option<PathBuf>| {
            path.as_ref().map(|path| pem(key, Pem::Certificates, path)).transpose()
        };
        Ok(Self {
            cert: needed("tls.cert", Pem::Certificates, &section.cert)?,
            key: needed("tls.key", Pem::PrivateKey, &section.key)?,
            client_ca: given("tls.client_ca", &section.client_ca)?,
            peer_ca: given("tls.peer_ca", &section.peer_ca)?,
        })
    }
}

fn pem(key: &'static str, kind: Pem, path: &Path) -> Result<Vec<u8>, FileError> {
    kind.read(path).map(Vec::from).map_err(|error| FileError::Unreadable {
        key,
        path: path.to_owned(),
        cause: error.to_string(),
    })
}

fn certificates(key: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let all = all.map_err(|error| TlsError::Pem { key, error })?;
    if all.is_empty() {
        Err(TlsError::NoCertificate { key })
    } else {
        Ok(all)
    }
}

/// Trusts every CA in the file, so that the old and new CA can overlap during a rotation.
fn authorities(key: &'static str, pem: &[u8]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    let (taken, _) = roots.add_parsable_certificates(certificates(key, pem)?);
    match taken {
        0 => Err(TlsError::NoCa { key }),
        _ => Ok(Arc::new(roots)),
    }
}

/// The configurations for mutual TLS between nodes.
pub struct PeerTls {
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// The `HOST:PORT` addresses that the node's certificate must be valid for.
#[derive(Debug, Clone, Default)]
pub struct AdvertisedAddresses {
    /// The address that other nodes dial.
    pub peers: Option<String>,
    /// The address that clients dial, if one is advertised.
    pub clients: Option<String>,
}

/// The parsed certificates, and the rustls configurations that new connections use.
pub struct Loaded {
    pub files: Files,
    pub own: OwnCertificate,
    pub for_clients: Arc<ServerConfig>,
    pub for_peers: Option<PeerTls>,
}

impl Loaded {
    pub fn new(section: &TlsSection, files: Files) -> Result<Self, TlsError> {
        let chain = certificates("tls.cert", &files.cert)?;
        let key = PrivateKeyDer::from_pem_slice(&files.key).map_err(|error| TlsError::Pem { key: "tls.key", error })?;
        let own = OwnCertificate::new(&chain)?;

        let server = |roots: Option<Arc<RootCertStore>>, optional: bool| -> Result<Arc<ServerConfig>, TlsError> {
            let builder = mainstem_tls::server();
            let builder = match roots {
                None => builder.with_no_client_auth(),
                Some(roots) => {
                    let verifier = mainstem_tls::client_verifier(roots);
                    let verifier = if optional {
                        verifier.allow_unauthenticated()
                    } else {
                        verifier
                    };
                    let verifier = verifier.build().map_err(TlsError::ClientVerifier)?;
                    builder.with_client_cert_verifier(verifier)
                }
            };
            let mut config = builder
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(TlsError::UnusablePair)?;
            config.alpn_protocols.push(ALPN_H2.into());
            Ok(Arc::new(config))
        };
        let client_ca = files.client_ca.as_ref().map(|pem| authorities("tls.client_ca", pem));
        let mut for_clients = server(client_ca.transpose()?, section.client_auth == ClientAuth::Optional)?;
        // The console and the metrics on the client port also serve HTTP/1.1.
        Arc::make_mut(&mut for_clients).alpn_protocols.push(b"http/1.1".into());
        let for_peers = match &files.peer_ca {
            None => None,
            Some(pem) => {
                let roots = authorities("tls.peer_ca", pem)?;
                let mut calling = mainstem_tls::client()
                    .with_root_certificates(roots.clone())
                    .with_client_auth_cert(chain.clone(), key.clone_key())
                    .map_err(TlsError::UnusablePair)?;
                calling.alpn_protocols.push(ALPN_H2.into());
                let verifier = mainstem_tls::client_verifier(roots.clone()).build();
                Some(PeerTls {
                    server: server(Some(roots), false)?,
                    client: Arc::new(calling),
                    verifier: verifier.map_err(TlsError::PeerVerifier)?,
                })
            }
        };
        Ok(Self {
            files,
            own,
            for_clients,
            for_peers,
        })
    }

    /// Returns when the root CA of the node's certificate expires, if one of the configured files has that CA.
    ///
    /// rustls ignores the validity of a root, but OpenSSL and BoringSSL check it. If several certificates have the
    /// issuer's name, the latest expiry counts, because that certificate is the renewal.
    pub fn root_expiry(&self) -> Option<SystemTime> {
        let (_, top) = x509_parser::parse_x509_certificate(self.own.chain.last()?).ok()?;
        let files = [
            Some(&self.files.cert),
            self.files.peer_ca.as_ref(),
            self.files.client_ca.as_ref(),
        ];
        let known = files
            .into_iter()
            .flatten()
            .flat_map(|pem| CertificateDer::pem_slice_iter(pem).flatten());
        let expiry_if_root = |der: CertificateDer<'_>| {
            let (_, authority) = x509_parser::parse_x509_certificate(&der).ok()?;
            (authority.subject() == top.issuer()).then(|| time(authority.validity().not_after))
        };
        known.filter_map(expiry_if_root).max()
    }

    /// Returns why the other nodes would reject this node's certificate, assuming that they trust the same CAs.
    pub fn peer_rejection(&self, called: &AdvertisedAddresses) -> Option<String> {
        let (peers, address) = (self.for_peers.as_ref()?, called.peers.as_ref()?);
        if let Some(unfit) = self.own.peer_incompatibility(address) {
            return Some(unfit);
        }
        let (own, others) = self.own.chain.split_first()?;
        match peers.verifier.verify_client_cert(own, others, UnixTime::now()) {
            Ok(_) => None,
            Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Some("tls.cert is signed by a CA that is not in tls.peer_ca, so the other nodes reject it".into())
            }
            Err(error) => Some(format!("tls.cert {}", fault::describe_certificate_error(&error))),
        }
    }

    /// Returns the reason why other nodes or clients would reject this node's certificate, if local checks can find
    /// one.
    pub fn rejection(&self, called: &AdvertisedAddresses) -> Option<String> {
        if let Some(refused) = self.peer_rejection(called) {
            return Some(refused);
        }
        if let Some(invalid) = self.own.validity_problem() {
            return Some(invalid);
        }
        let address = called.clients.as_ref()?;
        let misnamed = self.own.name_mismatch(address)?;
        Some(format!(
            "tls.cert {misnamed}; clients connect to this node at {address}"
        ))
    }
}

/// The node's own certificate.
pub struct OwnCertificate {
    /// The leaf certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The period in which the leaf and all of its intermediates are valid.
    pub validity: (SystemTime, SystemTime),
    leaf_validity: (SystemTime, SystemTime),
    /// Whether the certificate's extended key usage allows server authentication, and whether it allows client
    /// authentication.
    purposes: (bool, bool),
    /// Whether the certificate's key is an Ed25519 key, which the Python client cannot use.
    pub is_ed25519: bool,
}

impl OwnCertificate {
    fn new(chain: &[CertificateDer<'static>]) -> Result<Self, TlsError> {
        let (_, parsed) = x509_parser::parse_x509_certificate(&chain[0]).map_err(TlsError::Malformed)?;
        let leaf_validity = (time(parsed.validity().not_before), time(parsed.validity().not_after));
        let mut validity = leaf_validity;
        for (_, issuer) in chain[1..]
            .iter()
            .filter_map(|der| x509_parser::parse_x509_certificate(der).ok())
        {
            // Clients use their own copy of a root certificate.
            if issuer.subject() != issuer.issuer() {
                validity.0 = validity.0.max(time(issuer.validity().not_before));
                validity.1 = validity.1.min(time(issuer.validity().not_after));
            }
        }
        let usage = parsed.extended_key_usage().map_err(TlsError::MalformedKeyUsage)?;
        Ok(Self {
            chain: chain.to_vec(),
            is_ed25519: parsed.public_key().algorithm.algorithm == x509_parser::oid_registry::OID_SIG_ED25519,
            validity,
            leaf_validity,
            purposes: usage.map_or((true, true), |usage| (usage.value.server_auth, usage.value.client_auth)),
        })
    }

    /// Describes the problem if a certificate of the chain has expired or is not valid yet.
    pub fn validity_problem(&self) -> Option<String> {
        let (now, (from, until)) = (SystemTime::now(), self.validity);
        let (problem, time, leaf_time) = if until < now {
            ("expired on", until, self.leaf_validity.1)
        } else if now < from {
            ("is not valid before", from, self.leaf_validity.0)
        } else {
            return None;
        };
        let part = if time == leaf_time {
            ""
        } else {
            " has an intermediate certificate that"
        };
        Some(format!(
            "tls.cert{part} {problem} {}",
            humantime::format_rfc3339_seconds(time)
        ))
    }

    /// See [`Certificates::peer_incompatibility`](super::Certificates::peer_incompatibility).
    pub fn peer_incompatibility(&self, address: &str) -> Option<String> {
        let lacks = match self.purposes {
            (true, true) => None,
            (false, true) => Some("serverAuth"),
            (true, false) => Some("clientAuth"),
            (false, false) => Some("serverAuth and clientAuth"),
        };
        if let Some(lacks) = lacks {
            return Some(format!(
                "tls.cert is missing {lacks} in its extended key usage: a node acts as both TLS server and client; \
                 issue the certificate with extendedKeyUsage=serverAuth,clientAuth, or without that extension"
            ));
        }
        let misnamed = self.name_mismatch(address)?;
        Some(format!(
            "tls.cert {misnamed}; other nodes connect to this node at {address}: issue the certificate for that \
             name, or advertise one of its names with --advertise-peer HOST:PORT"
        ))
    }

    /// Describes the mismatch if the certificate is not valid for the host of `address`.
    fn name_mismatch(&self, address: &str) -> Option<String> {
        let name = ServerName::try_from(host(address).to_owned()).ok()?;
        let parsed = ParsedCertificate::try_from(&self.chain[0]).ok()?;
        let error = verify_server_name(&parsed, &name).err()?;
        Some(fault::describe_certificate_error(&error))
    }
}

fn time(at: x509_parser::time::ASN1Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(at.timestamp()).unwrap_or(0))
}

/// Returns the host part of `HOST:PORT`, without IPv6 brackets.
pub fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
