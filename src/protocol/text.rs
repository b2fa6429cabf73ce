//! The reader for every text file that a person saves: configuration, keys, tokens, passwords and PEM.
//!
//! An error describes the cause. The caller adds the name of the file.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

use crate::model::limits::MIB;

/// The size limit of a file. It stops the read of a device, or of a large file that was named by mistake.
pub const FILE_BYTES_MAX: usize = 4 * MIB;
/// The first byte of a certificate or key in DER format.
const DER_SEQUENCE: u8 = 0x30;

fn invalid(cause: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.into())
}

/// Reads a whole input, and fails as soon as it exceeds `bytes_max`, which is a whole number of mebibytes.
pub fn bounded(input: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if input.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? > bytes_max {
        return Err(invalid(format!("it exceeds the limit of {} MiB", bytes_max / MIB)));
    }
    Ok(bytes)
}

/// Decodes UTF-8, or the encoding that a byte order mark names. Invalid bytes are an error, and are never replaced.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    match encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark..]) {
        Some(text) if text.contains('\0') => Err(invalid(
            "it contains NUL bytes; save it as UTF-8, or as UTF-16 with a byte order mark",
        )),
        Some(text) => Ok(text.into_owned()),
        None => Err(invalid(format!(
            "it is not valid {}; save it as UTF-8",
            encoding.name()
        ))),
    }
}

/// Reads a file of at most [`FILE_BYTES_MAX`] without decoding it.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    bounded(File::open(path)?, FILE_BYTES_MAX)
}

/// Reads and decodes a file of at most [`FILE_BYTES_MAX`].
pub fn read(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?)
}

/// The content that a PEM file must have. PEM parsers silently skip the sections that they do not recognise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pem {
    Certificates,
    PrivateKey,
}

impl Pem {
    /// Reads a file, and checks it as [`decode`](Self::decode) does.
    pub fn read(self, path: &Path) -> io::Result<String> {
        self.decode(&read_bytes(path)?)
    }

    /// Decodes PEM, and checks that it has a usable section of this kind.
    pub fn decode(self, bytes: &[u8]) -> io::Result<String> {
        let (labels, missing): (&[&str], _) = match self {
            Self::Certificates => (
                &["CERTIFICATE"],
                "it has no usable certificate in PEM format; `openssl x509 -in FILE` converts DER and TRUSTED CERTIFICATE",
            ),
            Self::PrivateKey => (
                &["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"],
                "it has no private key in PEM format; `openssl pkey -in FILE` converts DER",
            ),
        };
        let is_der = bytes.first() == Some(&DER_SEQUENCE);
        let text = decode(bytes).map_err(|error| if is_der { invalid(missing) } else { error })?;
        // A bundle keeps the byte order mark of each file that it was concatenated from.
        let text = text.replace('\u{feff}', "\n");
        let has = |label: &&str| {
            let begin = format!("-----BEGIN {label}-----");
            text.split(['\r', '\n']).any(|line| line.starts_with(&begin))
        };
        let is_usable = labels.iter().any(has);
        let is_encrypted = text.contains("Proc-Type: 4,ENCRYPTED") || !is_usable && has(&"ENCRYPTED PRIVATE KEY");
        if self == Self::PrivateKey && is_encrypted {
            return Err(invalid(
                "the private key is encrypted; `openssl pkey -in FILE` decrypts it",
            ));
        }
        if is_usable { Ok(text) } else { Err(invalid(missing)) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn section(label: &str) -> String {
        format!("-----BEGIN {label}-----\r\nAAAA\r\n-----END {label}-----\r\n")
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        let (text, marked) = ("é 😀\r\n", "\u{feff}é 😀\r\n");
        for bytes in [
            Vec::from(text),
            Vec::from(marked),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text);
        }
    }

    #[test]
    fn invalid_text_is_rejected_with_its_cause() {
        for (bytes, cause) in [
            (&b"caf\xe9"[..], "not valid UTF-8"),
            (b"\xff\xfea\0b", "not valid UTF-16LE"),
            (b"\xfe\xff\xd8\x00", "not valid UTF-16BE"),
            (b"a\0b\0", "UTF-16 with a byte order mark"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn reading_stops_at_the_limit() {
        assert_eq!(bounded(io::repeat(0).take(MIB as u64), MIB).unwrap().len(), MIB);
        let error = bounded(io::repeat(0), MIB).unwrap_err();
        assert_eq!(error.to_string(), "it exceeds the limit of 1 MiB");
    }

    #[test]
    fn every_certificate_of_a_bundle_may_have_a_byte_order_mark() {
        let bundle = format!("\u{feff}{}", section("CERTIFICATE")).repeat(2);
        let text = Pem::Certificates.decode(bundle.as_bytes()).unwrap();
        assert_eq!(text.lines().filter(|line| line.starts_with("-----BEGIN")).count(), 2);
    }

    #[test]
    fn unusable_pem_is_rejected_with_its_cause() {
        let traditional = section("RSA PRIVATE KEY").replace("AAAA", "Proc-Type: 4,ENCRYPTED\n\nAAAA");
        for (kind, bytes, cause) in [
            (Pem::Certificates, b"\x30\x82\x01\x00".to_vec(), "no usable certificate"),
            (
                Pem::Certificates,
                section("TRUSTED CERTIFICATE").into(),
                "no usable certificate",
            ),
            (Pem::PrivateKey, section("CERTIFICATE").into(), "no private key"),
            (Pem::PrivateKey, section("ENCRYPTED PRIVATE KEY").into(), "is encrypted"),
            (Pem::PrivateKey, traditional.into(), "is encrypted"),
        ] {
            let error = kind.decode(&bytes).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
