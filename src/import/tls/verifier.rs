//! Verifies a server's certificate against the certificates that the user has named.
//!
//! The plain commands of `openssl` and `keytool` create certificates that Kafka's clients accept and the web's rules reject:
//! they have version 1, only a common name, or the flag of a CA. Such a certificate is accepted if it is one of the named
//! certificates, or is signed directly by one. All longer chains must follow the web's rules.

use std::net::IpAddr;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

#[derive(Debug)]
pub struct PrivateCaVerifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed)
}

fn public_key<'a>(certificate: &'a CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'a>, CertificateError> {
    Ok(parse(certificate)?.tbs_certificate.subject_pki.raw.into())
}

/// Returns whether a certificate may sign others for any name.
fn is_unconstrained_ca(issuer: &X509Certificate<'_>) -> bool {
    let is_ca = issuer.is_ca() || (issuer.version() == X509Version::V1 && issuer.subject() == issuer.issuer());
    is_ca && matches!(issuer.name_constraints(), Ok(None))
}

fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    for extension in certificate.extensions() {
        let parsed = extension.parsed_extension();
        if matches!(parsed, ParsedExtension::ExtendedKeyUsage(usage) if !usage.server_auth && !usage.any) {
            return Err(CertificateError::InvalidPurpose);
        }
        if matches!(parsed, ParsedExtension::ParseError { .. }) {
            return Err(CertificateError::BadEncoding);
        }
        let is_known = matches!(
            parsed,
            ParsedExtension::BasicConstraints(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::SubjectAlternativeName(_)
        );
        if extension.critical && !is_known {
            return Err(CertificateError::UnhandledCriticalExtension);
        }
    }
    Ok(())
}

fn matches_host(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) if host.parse::<IpAddr>().is_err() => domain.eq_ignore_ascii_case(parent),
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

/// The common name counts only if the certificate has no alternative names.
fn names_host(certificate: &X509Certificate<'_>, host: &str) -> bool {
    match certificate.subject_alternative_name() {
        Ok(Some(names)) => names.value.general_names.iter().any(|name| match (name, host.parse()) {
            (GeneralName::DNSName(pattern), Err(_)) => matches_host(pattern, host),
            (GeneralName::IPAddress(octets), Ok(IpAddr::V4(address))) => *octets == address.octets(),
            (GeneralName::IPAddress(octets), Ok(IpAddr::V6(address))) => *octets == address.octets(),
            _ => false,
        }),
        Ok(None) => {
            let mut names = certificate.subject().iter_common_name();
            names.any(|name| name.as_str().is_ok_and(|pattern| matches_host(pattern, host)))
        }
        Err(_) => false,
    }
}

impl PrivateCaVerifier {
    pub fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        Self {
            trusted,
            roots,
            algorithms: mainstem_tls::provider().signature_verification_algorithms,
        }
    }

    fn is_trusted_directly(&self, encoded: &CertificateDer<'_>, certificate: &X509Certificate<'_>) -> bool {
        let has_signed = |issuer: X509Certificate<'_>| {
            issuer.subject() == certificate.issuer()
                && is_unconstrained_ca(&issuer)
                && certificate.verify_signature(Some(issuer.public_key())).is_ok()
        };
        let mut trusted = self.trusted.iter();
        trusted.any(|trusted| trusted == encoded || parse(trusted).is_ok_and(has_signed))
    }
}

impl ServerCertVerifier for PrivateCaVerifier {
    fn verify_server_cert(
        &self,
        encoded: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = parse(encoded)?;
        if !self.is_trusted_directly(encoded, &certificate) {
            let parsed = ParsedCertificate::try_from(encoded).map_err(|_| CertificateError::UnknownIssuer)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
            verify_server_name(&parsed, server)?;
            return Ok(ServerCertVerified::assertion());
        }
        let now = now.as_secs() as i64;
        if now < certificate.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > certificate.validity().not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        check_extensions(&certificate)?;
        if !names_host(&certificate, server.to_str().trim_end_matches('.')) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        let mapping = self.algorithms.mapping.iter();
        let mut algorithms = mapping
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, all)| *all);
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
