//! Extracts a principal, the identity of a caller, from a client certificate.

use x509_parser::extensions::GeneralName;

use crate::base::Principal;

/// Returns the principal of a verified DER certificate, or `None` if the certificate has no usable name.
pub fn principal(certificate: &[u8]) -> Option<Principal> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let names: Vec<String> = certificate
        .subject_alternative_name()
        .ok()
        .flatten()
        .map(|extension| extension.value.general_names.iter().filter_map(name).collect())
        .unwrap_or_default();
    let common = certificate
        .subject()
        .iter_common_name()
        .filter_map(|name| name.as_str().ok())
        .find(|name| is_plain(name));
    let subject = common.map(str::to_owned).or_else(|| names.first().cloned())?;
    Some(Principal::Certificate { subject, names })
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    let text = match name {
        GeneralName::RFC822Name(text) | GeneralName::DNSName(text) | GeneralName::URI(text) => *text,
        GeneralName::OtherName(..)
        | GeneralName::X400Address(_)
        | GeneralName::DirectoryName(_)
        | GeneralName::EDIPartyName(_)
        | GeneralName::IPAddress(_)
        | GeneralName::RegisteredID(_)
        | GeneralName::Invalid(..) => return None,
    };
    is_plain(text).then(|| text.to_owned())
}

/// Returns whether a name is safe to log and to match against: not empty, at most 255 bytes, and without control
/// characters.
fn is_plain(text: &str) -> bool {
    !text.is_empty() && text.len() <= 255 && !text.chars().any(char::is_control)
}
