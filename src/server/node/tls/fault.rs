//! Translates TLS errors into messages that state the cause and which side must fix it.

use std::io;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription as Alert, CertificateError, Error};

fn tls_cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns whether a handshake failed because the remote side does not use TLS.
pub fn is_plaintext(error: &io::Error) -> bool {
    matches!(tls_cause(error), Some(Error::InvalidMessage(_)))
}

/// Explains a failed handshake. `trust` is the name of the setting that holds the CAs for the remote side.
pub fn explain(error: &io::Error, trust: &str) -> String {
    let Some(tls) = tls_cause(error) else {
        return if error.kind() == io::ErrorKind::UnexpectedEof {
            "the remote side closed the connection during the TLS handshake".to_owned()
        } else {
            error.to_string()
        };
    };
    if let Error::InvalidCertificate(CertificateError::UnknownIssuer) = tls {
        return format!("the remote certificate is signed by a CA that is not in {trust}");
    }
    if let Error::InvalidCertificate(_) = tls {
        return format!("the remote certificate {}", describe_certificate_error(tls));
    }
    if let Error::AlertReceived(alert) = tls {
        return explain_alert(*alert);
    }
    if let Error::NoCertificatesPresented = tls {
        return format!("the remote side presented no certificate; it needs one signed by a CA in {trust}");
    }
    if is_plaintext(error) {
        return "the remote side speaks no TLS on that port".to_owned();
    }
    tls.to_string()
}

/// Describes a certificate error as a phrase, such as `expired on …`. Callers put the certificate's name in front of
/// it.
pub fn describe_certificate_error(error: &Error) -> String {
    let Error::InvalidCertificate(fault) = error else {
        return format!("cannot be used: {error}");
    };
    if let CertificateError::ExpiredContext { not_after, .. } = fault {
        return format!("expired on {}", date(not_after));
    }
    if let CertificateError::NotValidYetContext { not_before, .. } = fault {
        return format!(
            "is not valid until {}, according to this machine's clock",
            date(not_before)
        );
    }
    if let CertificateError::NotValidForNameContext { expected, presented } = fault {
        let names = if presented.is_empty() {
            "it has no subjectAltName".to_owned()
        } else {
            // The names have the form `DnsName("n1")`.
            let names: Vec<_> = presented
                .iter()
                .map(|name| name.split('"').nth(1).unwrap_or(name))
                .collect();
            format!("it is valid only for {}", names.join(", "))
        };
        return format!("is not valid for {}: {names}", expected.to_str());
    }
    if let CertificateError::InvalidPurposeContext { required, .. } = fault {
        return format!("cannot be used for this purpose: its extended key usage does not include {required}");
    }
    format!("is not accepted: {fault}")
}

fn date(time: &UnixTime) -> String {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time.as_secs()));
    time.map_or_else(
        || "an out-of-range date".to_owned(),
        |time| humantime::format_rfc3339_seconds(time).to_string(),
    )
}

/// Explains a TLS alert from the remote side.
fn explain_alert(alert: Alert) -> String {
    let why = if alert == Alert::CertificateExpired {
        "it has expired, or is not valid yet according to the remote clock"
    } else if alert == Alert::UnsupportedCertificate {
        "its extended key usage must include serverAuth and clientAuth"
    } else if alert == Alert::UnknownCA {
        "its CA is not trusted there"
    } else if alert == Alert::BadCertificate {
        "it is malformed, or is not valid for the dialed address"
    } else if alert == Alert::CertificateRequired {
        return "the remote side requires a certificate, but none was presented".to_owned();
    } else if alert == Alert::CertificateRevoked {
        "it was revoked"
    } else if alert == Alert::DecryptError {
        "its signature is invalid: the remote CA has the same name but a different key"
    } else if alert == Alert::CertificateUnknown || alert == Alert::AccessDenied {
        "no reason was given"
    } else {
        return format!("the remote side aborted the TLS handshake: {alert:?}");
    };
    format!("the remote side rejected this node's certificate: {why}")
}
