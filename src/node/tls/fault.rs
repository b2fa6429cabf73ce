//! Explains TLS errors, and on which side to fix them. "It" is the other side.

use std::io;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription as Alert, CertificateError, Error};

/// The cause of a failed handshake. `trust`: the setting with the authorities that are trusted for the other side.
pub fn explain(error: &io::Error, trust: &str) -> String {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        return match error.kind() == io::ErrorKind::UnexpectedEof {
            true => "it closed the connection during the TLS handshake".to_owned(),
            false => error.to_string(),
        };
    };
    if let Error::InvalidCertificate(CertificateError::UnknownIssuer) = tls {
        return format!("its certificate is signed by an authority that is not in {trust}");
    }
    if let Error::InvalidCertificate(_) = tls {
        return format!("its certificate {}", of_certificate(tls));
    }
    if let Error::AlertReceived(alert) = tls {
        return refused(*alert);
    }
    if let Error::NoCertificatesPresented = tls {
        return format!("it shows no certificate; it must have one that an authority in {trust} has signed");
    }
    if let Error::InvalidMessage(_) = tls {
        return "it speaks no TLS there".to_owned();
    }
    tls.to_string()
}

/// The fault of a certificate, as the end of a sentence about it.
pub fn of_certificate(error: &Error) -> String {
    let Error::InvalidCertificate(fault) = error else {
        return format!("cannot be used: {error}");
    };
    if let CertificateError::ExpiredContext { not_after, .. } = fault {
        return format!("has expired, on {}", date(not_after));
    }
    if let CertificateError::NotValidYetContext { not_before, .. } = fault {
        return format!(
            "is valid from {} on, which is not yet by this machine's clock",
            date(not_before)
        );
    }
    if let CertificateError::NotValidForNameContext { expected, presented } = fault {
        let names = match presented.is_empty() {
            true => "no name at all as a subjectAltName".to_owned(),
            false => {
                // The names have the form `DnsName("n1")`.
                let names: Vec<_> = presented
                    .iter()
                    .map(|name| name.split('"').nth(1).unwrap_or(name))
                    .collect();
                format!("only {}", names.join(", "))
            }
        };
        return format!("does not name {}, but {names}", expected.to_str());
    }
    if let CertificateError::InvalidPurposeContext { required, .. } = fault {
        return format!("may not be used for this: its extended key usage lacks {required}");
    }
    format!("is not accepted: {fault}")
}

fn date(time: &UnixTime) -> String {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time.as_secs()));
    time.map_or_else(
        || "a day far off".to_owned(),
        |time| humantime::format_rfc3339_seconds(time).to_string(),
    )
}

/// Why the other side refused.
fn refused(alert: Alert) -> String {
    let why = if alert == Alert::CertificateExpired {
        "it has expired, or is not valid yet by the clock there"
    } else if alert == Alert::UnsupportedCertificate {
        "it may not be used for this: its extended key usage must allow serverAuth and clientAuth"
    } else if alert == Alert::UnknownCA {
        "the authority that signed it is not among those that are trusted there"
    } else if alert == Alert::BadCertificate {
        "it does not name the address that was called, or cannot be read"
    } else if alert == Alert::CertificateRequired {
        return "it asks for a certificate, and was shown none".to_owned();
    } else if alert == Alert::CertificateRevoked {
        "it was revoked"
    } else if alert == Alert::DecryptError {
        "its signature is wrong: the authority there has the same name, but another key"
    } else if alert == Alert::CertificateUnknown || alert == Alert::AccessDenied {
        "no reason is reported"
    } else {
        return format!("it ended the TLS handshake: {alert:?}");
    };
    format!("it does not accept this node's certificate: {why}")
}
