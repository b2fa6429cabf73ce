//! The certificates from a signing CA up to its root.

use std::sync::Arc;

use pem::{EncodeConfig, LineEnding};
use rcgen::{KeyPair, SigningKey as _};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::pem::Pem;

/// The position of the issuer among the signed fields of a certificate (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;

/// Never empty. The first certificate belongs to the signing key.
pub(super) struct Chain(pub Vec<Pem>);

fn is_issued_by(certificate: &Pem, issuer: &Pem) -> bool {
    let (Ok(certificate), Ok(issuer)) = (certificate.parse_x509(), issuer.parse_x509()) else {
        return false;
    };
    let is_same_key = certificate.public_key() == issuer.public_key();
    certificate.issuer().as_raw() == issuer.subject().as_raw()
        && (is_same_key || certificate.verify_signature(Some(issuer.public_key())).is_ok())
}

fn split_sequence(der: &[u8]) -> Result<Vec<Vec<u8>>, rcgen::Error> {
    let fields = yasna::parse_der(der, |reader| reader.collect_sequence_of(|field| field.read_der()));
    fields.map_err(|_| rcgen::Error::CouldNotParseCertificate)
}

fn join_sequence(fields: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|all| fields.iter().for_each(|field| all.next().write_der(field)))
    })
}

impl Chain {
    /// Finds the issuers of `signer` among `candidates`.
    pub fn of(signer: Pem, mut candidates: Vec<Pem>) -> Self {
        let mut chain = Self(vec![signer]);
        while !chain.has_root()
            && let Some(found) = candidates.iter().position(|issuer| is_issued_by(chain.top(), issuer))
        {
            chain.0.push(candidates.swap_remove(found));
        }
        chain
    }

    fn top(&self) -> &Pem {
        &self.0[self.0.len() - 1]
    }

    pub fn has_root(&self) -> bool {
        is_issued_by(self.top(), self.top())
    }

    /// Returns the certificates that a node must send in addition to its own.
    pub fn intermediates(&self) -> &[Pem] {
        &self.0[..self.0.len() - usize::from(self.has_root())]
    }

    /// Signs a certificate again, with the bytes of the CA's name. rcgen keeps only one value per attribute type.
    pub fn with_exact_issuer(&self, certificate: &[u8], key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
        let signer = self.0[0]
            .parse_x509()
            .map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
        let mut parts = split_sequence(certificate)?;
        let mut fields = split_sequence(&parts[0])?;
        fields[ISSUER_FIELD] = signer.subject().as_raw().to_vec();
        parts[0] = join_sequence(&fields);
        let signature = key.sign(&parts[0])?;
        parts[2] = yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
        Ok(join_sequence(&parts))
    }

    /// Verifies a node's certificate for both roles, as a peer that trusts only the top of the chain does.
    pub fn verify(&self, leaf: &[u8]) -> Result<(), rustls::Error> {
        let der = |block: &Pem| CertificateDer::from(block.contents.clone());
        let (leaf, now) = (CertificateDer::from(leaf), UnixTime::now());
        let mut roots = RootCertStore::empty();
        roots.add(der(self.top()))?;
        let intermediates: Vec<_> = self.intermediates().iter().map(der).collect();
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(&leaf)?,
            &roots,
            &intermediates,
            now,
            mainstem_tls::provider().signature_verification_algorithms.all,
        )?;
        let verifier = mainstem_tls::client_verifier(Arc::new(roots)).build();
        let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier.verify_client_cert(&leaf, &intermediates, now).map(drop)
    }

    /// Returns a certificate and its intermediates in PEM format.
    pub fn to_pem(&self, leaf: &[u8]) -> String {
        let intermediates = self.intermediates().iter().map(|block| &block.contents[..]);
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let encode = |der| pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config);
        std::iter::once(leaf).chain(intermediates).map(encode).collect()
    }
}
