//! `mainstem certs`: generates certificates for testing links.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;

use super::authority::{self, Authority, Subject};
use super::failure::{Exit, Failure};
use super::output;

/// Generate TLS certificates for testing links; in production, use `mainstem deploy`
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

impl CertsArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let out = self.out.display();
        std::fs::create_dir_all(&self.out).map_err(|e| failed(&format!("cannot create {out}"), e))?;
        let authority = Authority::open(&self.out)?;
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
            let subject = Subject {
                name: cluster,
                cluster,
                hosts: &self.hosts,
            };
            let secret = authority::generate_key()?;
            let certificate = authority
                .sign(&subject, &secret, None)
                .map_err(|e| e.context(cluster))?;
            write(&pem, &certificate, 0o644)?;
            write(&key, &secret.serialize_pem(), 0o600)?;
            output::line(format!("{cluster}: {flags}"))?;
        }
        Ok(())
    }
}
