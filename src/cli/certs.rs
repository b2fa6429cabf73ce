//! `mainstem certs`: generates certificates for testing gateways.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};

use super::failure::{Exit, Failure};
use super::output;

/// Generate TLS certificates for testing gateways; in production, use your own CA
#[derive(Debug, Args)]
pub struct CertsArgs {
    /// Cluster names, separated by commas
    #[arg(long, value_name = "NAME", value_delimiter = ',', required = true)]
    clusters: Vec<String>,
    /// Output directory; a CA that already exists in it is reused
    #[arg(long, value_name = "DIR", default_value = "certs")]
    out: PathBuf,
    /// Host names and IP addresses of the nodes, separated by commas; localhost and 127.0.0.1 are always included
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<String>,
}

fn failed(what: &str, error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Failed, format!("{what}: {error}"))
}

/// Creates a file. Fails if the file exists, so that certificates in use are never replaced by accident.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let shown = path.display();
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .map_err(|e| failed(&format!("cannot write {shown}"), e))?;
    file.write_all(text.as_bytes())
        .map_err(|e| failed(&format!("cannot write {shown}"), e))
}

/// Loads the certificate authority from `dir`, or creates one there.
fn authority(dir: &Path) -> Result<Issuer<'static, KeyPair>, Failure> {
    let (certificate, key) = (dir.join("ca.pem"), dir.join("ca-key.pem"));
    let unusable = |e: rcgen::Error| failed("cannot use the certificate authority", e);
    if key.exists() {
        let read = |path: &Path| {
            std::fs::read_to_string(path).map_err(|e| failed(&format!("cannot read {}", path.display()), e))
        };
        let signing = KeyPair::from_pem(&read(&key)?).map_err(unusable)?;
        return Issuer::from_ca_cert_pem(&read(&certificate)?, signing).map_err(unusable);
    }
    let made = KeyPair::generate().and_then(|signing| {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, "Mainstem trial authority");
        let own = params.self_signed(&signing)?;
        Ok((own.pem(), signing.serialize_pem(), Issuer::new(params, signing)))
    });
    let (pem, key_pem, issuer) = made.map_err(unusable)?;
    write(&certificate, &pem, 0o644)?;
    write(&key, &key_pem, 0o600)?;
    Ok(issuer)
}

/// Returns a certificate for the cluster, and its key.
fn certificate(
    authority: &Issuer<'static, KeyPair>,
    cluster: &str,
    hosts: &[String],
) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new(hosts.to_vec())?;
    params
        .subject_alt_names
        .push(SanType::URI(format!("mainstem://{cluster}").try_into()?));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, cluster);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // Strict verification requires it, and is the default from Python 3.13.
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, authority)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

impl CertsArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let out = self.out.display();
        std::fs::create_dir_all(&self.out).map_err(|e| failed(&format!("cannot create {out}"), e))?;
        let authority = authority(&self.out)?;
        let mut hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
        hosts.extend(self.hosts);
        for cluster in &self.clusters {
            let (pem, key) = (
                self.out.join(format!("{cluster}.pem")),
                self.out.join(format!("{cluster}-key.pem")),
            );
            let flags = format!(
                "--gateway-cert {out}/{cluster}.pem --gateway-key {out}/{cluster}-key.pem --gateway-ca {out}/ca.pem"
            );
            if pem.exists() && key.exists() {
                output::line(format!("{cluster}: {flags} (existing files kept)"))?;
                continue;
            }
            let (certificate, secret) = certificate(&authority, cluster, &hosts)
                .map_err(|e| failed(&format!("cannot create a certificate for {cluster:?}"), e))?;
            write(&pem, &certificate, 0o644)?;
            write(&key, &secret, 0o600)?;
            output::line(format!("{cluster}: {flags}"))?;
        }
        Ok(())
    }
}
