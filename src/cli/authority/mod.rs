//! The certificate authority (CA) of `mainstem deploy` and `mainstem certs`.

mod chain;

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use mainstem_protocol::text;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SerialNumber,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use crate::api_key;
use crate::failure::{Exit, Failure};

pub(crate) const CERTIFICATE_FILE: &str = "ca.pem";
pub(crate) const KEY_FILE: &str = "ca-key.pem";
/// The usual name of a key that was created with OpenSSL.
const OPENSSL_KEY_FILE: &str = "ca.key";

const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Certificates are backdated by this much, so that a machine whose clock is behind accepts them.
const CLOCK_TOLERANCE: Duration = Duration::from_hours(1);

/// The names in a certificate, which serves clients, peers and linked clusters alike.
pub(crate) struct Subject<'a> {
    pub name: &'a str,
    pub cluster: &'a str,
    /// Host names and IP addresses, in addition to those of loopback if the CA permits them.
    pub hosts: &'a [String],
}

impl Subject<'_> {
    fn uri(&self) -> String {
        format!("mainstem://{}", self.cluster)
    }

    /// Returns the hosts, sorted and without duplicates.
    fn all_hosts(&self, with_loopback: bool) -> Vec<String> {
        let mut hosts = self.hosts.to_vec();
        hosts.extend(LOOPBACK_HOSTS.into_iter().filter(|_| with_loopback).map(str::to_owned));
        hosts.sort();
        hosts.dedup();
        hosts
    }
}

pub(crate) struct Authority {
    /// The contents of `ca.pem`, which has several certificates while the CA is being replaced.
    pub trusted: String,
    chain: chain::Chain,
    issuer: Issuer<'static, KeyPair>,
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::new(Exit::Failed, format!("cannot create a certificate: {error}"))
}

pub(crate) fn generate_key() -> Result<KeyPair, Failure> {
    KeyPair::generate().map_err(failed)
}

pub(crate) fn parse_key(text: &str, path: &Path) -> Result<KeyPair, Failure> {
    KeyPair::from_pem(text).map_err(|error| {
        Failure::usage(format!("cannot use the private key {}: {error}", path.display())).hint(
            "the key must be in unencrypted PKCS #8 format, as `openssl pkey` writes it: RSA, P-256, P-384 or Ed25519",
        )
    })
}

fn blocks(text: &str) -> impl Iterator<Item = Pem> {
    Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok)
}

fn has_key(certificate: &X509Certificate<'_>, key: &KeyPair) -> bool {
    certificate.public_key().subject_public_key.data[..] == *key.public_key_raw()
}

fn common_name(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the certificate's host names, IP addresses and URIs.
fn alternative_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let mut names = Vec::new();
    for name in &extension.value.general_names {
        if let GeneralName::DNSName(text) | GeneralName::URI(text) = name {
            names.push((*text).to_owned());
        } else if let GeneralName::IPAddress(bytes) = name {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            names.extend(address.map(|address| address.to_string()));
        }
    }
    names
}

impl Authority {
    /// Loads the CA in `dir`. Creates a CA only if the directory has neither a CA certificate nor a CA key.
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        let path = dir.join(CERTIFICATE_FILE);
        let mut keys = [KEY_FILE, OPENSSL_KEY_FILE].map(|name| dir.join(name)).into_iter();
        let key_path = keys.find(|key| key.exists()).unwrap_or_else(|| dir.join(KEY_FILE));
        if !path.exists() && !key_path.exists() {
            Self::create(&path, &key_path)?;
        }
        let read = |kind: text::Pem, file: &Path| {
            kind.read(file).map_err(|error| {
                let message = format!("cannot read {}: {error}", file.display());
                if error.kind() == std::io::ErrorKind::InvalidData {
                    return Failure::usage(message);
                }
                Failure::new(Exit::Failed, message)
                    .hint("restore the file; signing needs both the CA's certificate and its key")
            })
        };
        let trusted = read(text::Pem::Certificates, &path)?;
        let key = parse_key(&read(text::Pem::PrivateKey, &key_path)?, &key_path)?;
        if trusted.contains("PRIVATE KEY") {
            return Err(Failure::usage(format!("{} contains a private key", path.display()))
                .hint("remove the key from the file, which every node and client receives"));
        }
        let can_sign = |block: &Pem| {
            let parsed = block.parse_x509();
            parsed.is_ok_and(|ca| has_key(&ca, &key) && ca.is_ca() && ca.validity().is_valid())
        };
        let certificate = blocks(&trusted).find(can_sign).ok_or_else(|| {
            let (path, key_path) = (path.display(), key_path.display());
            Failure::usage(format!("{path} has no valid CA certificate for the key {key_path}"))
                .hint("check that the two files belong together, and that the certificate has not expired")
        })?;
        let issuer = Issuer::from_ca_cert_der(&certificate.contents.clone().into(), key).map_err(failed)?;
        let chain = chain::Chain::of(certificate, blocks(&trusted).collect());
        if !chain.has_root() {
            crate::output::warning(format!(
                "{} lacks the root certificate, which clients such as Python and Node.js require; append it",
                path.display()
            ));
        }
        Ok(Self { trusted, chain, issuer })
    }

    /// Returns the time at which the CA or one of its issuers expires.
    pub fn own_expiry(&self) -> Option<SystemTime> {
        self.expiry(&self.chain.to_pem(&self.chain.0[0].contents))
    }

    /// Returns the time at which a certificate or one of its issuers expires.
    pub fn expiry(&self, certificate: &str) -> Option<SystemTime> {
        let leaf = blocks(certificate).next()?;
        let not_after = |block: &Pem| Some(block.parse_x509().ok()?.validity().not_after.timestamp());
        let seconds = self.chain.0.iter().chain([&leaf]).filter_map(not_after).min()?;
        Some(SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).ok()?))
    }

    fn create(path: &Path, key_path: &Path) -> Result<(), Failure> {
        let key = generate_key()?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Some TLS libraries try only the first trusted CA of a given name.
        params.distinguished_name = common_name(&format!("Mainstem CA {:08x}", rand::random::<u32>()));
        let certificate = params.self_signed(&key).map_err(failed)?;
        api_key::create_private(key_path, key.serialize_pem())
            .and_then(|()| std::fs::write(path, certificate.pem()))
            .map_err(|error| Failure::from(error).context(format!("cannot create the CA {}", path.display())))
    }

    /// Returns a verified certificate and its intermediates in PEM format. Without a lifetime, the certificate does not
    /// expire.
    pub fn sign(&self, subject: &Subject<'_>, key: &KeyPair, lifetime: Option<Duration>) -> Result<String, Failure> {
        // The CA's name constraints may exclude loopback.
        let sign = |with_loopback| self.sign_for(subject, with_loopback, key, lifetime);
        sign(true).or_else(|_| sign(false))
    }

    fn sign_for(
        &self,
        subject: &Subject<'_>,
        with_loopback: bool,
        key: &KeyPair,
        lifetime: Option<Duration>,
    ) -> Result<String, Failure> {
        let mut params = CertificateParams::new(subject.all_hosts(with_loopback)).map_err(failed)?;
        params
            .subject_alt_names
            .push(SanType::URI(subject.uri().try_into().map_err(failed)?));
        params.distinguished_name = common_name(subject.name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // Strict verification requires it, and is the default from Python 3.13.
        params.use_authority_key_identifier_extension = true;
        // The default serial number is derived from the key, which a renewal keeps.
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        if let Some(lifetime) = lifetime {
            let now = rcgen::date_time_ymd(1970, 1, 1) + unix_time();
            (params.not_before, params.not_after) = (now - CLOCK_TOLERANCE, now + lifetime);
        }
        let draft = params.signed_by(key, &self.issuer).map_err(failed)?;
        let leaf = self
            .chain
            .with_exact_issuer(draft.der(), self.issuer.key())
            .map_err(failed)?;
        self.chain.verify(&leaf).map_err(|error| {
            let message = format!(
                "clients would reject a certificate of this CA for {}: {error}",
                subject.name
            );
            Failure::usage(message).hint(format!(
                "the CA must permit server and client certificates for the hosts, and for the URI {}",
                subject.uri()
            ))
        })?;
        Ok(self.chain.to_pem(&leaf))
    }

    /// Returns whether this CA signed `certificate` for exactly this subject and key, and more than a third of the
    /// certificate's lifetime remains.
    pub fn is_current(&self, certificate: &str, subject: &Subject<'_>, key: &KeyPair) -> bool {
        let Some(block) = blocks(certificate).next() else {
            return false;
        };
        let is_complete = self.chain.verify(&block.contents).is_ok()
            && blocks(certificate).count() > self.chain.intermediates().len();
        let (Ok(certificate), Ok(ca)) = (block.parse_x509(), self.chain.0[0].parse_x509()) else {
            return false;
        };
        let validity = certificate.validity();
        let (from, until) = (validity.not_before.timestamp(), validity.not_after.timestamp());
        let names = [true, false].map(|with_loopback| [subject.all_hosts(with_loopback), vec![subject.uri()]].concat());
        (from..until - (until - from) / 3).contains(&(unix_time().as_secs() as i64))
            && is_complete
            && names.contains(&alternative_names(&certificate))
            && has_key(&certificate, key)
            && certificate.verify_signature(Some(ca.public_key())).is_ok()
    }
}
