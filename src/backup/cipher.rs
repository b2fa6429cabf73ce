//! The encryption of one object: a data object, a manifest, a checkpoint or a wrapped data key.
//!
//! ```text
//! "MSB4" | key ID (8 bytes) | salt (32 bytes) | ciphertext | tag (16 bytes)
//! ```
//!
//! The cipher is AES-256-GCM. Each object has its own AES key, which HKDF-SHA256 derives from the random salt, so the nonce
//! is zero and a key can seal any number of objects. The associated data is the header followed by the object's name
//! within the location. An object therefore cannot be renamed or swapped, but a whole location can be moved.
//!
//! `tests/support/golden/write_encrypted_backup.py` is a second implementation of this format.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT as BASE64;
use data_encoding::HEXLOWER;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{hkdf, hmac};

use super::Error;

const MAGIC: &[u8] = b"MSB4";
pub(super) const ID_BYTES: usize = 8;
/// The size of a key and of a salt.
const SECRET_BYTES: usize = 32;
const SALT_OFFSET: usize = MAGIC.len() + ID_BYTES;
const HEADER_BYTES: usize = SALT_OFFSET + SECRET_BYTES;

/// The HKDF labels of the values that are derived from a key.
const ID_LABEL: &[u8] = b"mainstem backup key id";
const OBJECT_LABEL: &[u8] = b"mainstem backup object";
const DIGEST_LABEL: &[u8] = b"mainstem backup digest";

/// A 256-bit key: the user's key, or the data key of a location.
#[derive(Clone)]
pub struct EncryptionKey([u8; SECRET_BYTES]);

impl fmt::Debug for EncryptionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EncryptionKey({})", self.id())
    }
}

fn random() -> [u8; SECRET_BYTES] {
    let mut bytes = [0; SECRET_BYTES];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.expect("the operating system provides random bytes");
    bytes
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn associated_data(header: &[u8], name: &str) -> Aad<Vec<u8>> {
    Aad::from([header, name.as_bytes()].concat())
}

/// Returns the ID of the key that a sealed object names. The ID is not authenticated.
pub(super) fn key_id_of(sealed: &[u8]) -> Option<String> {
    Some(HEXLOWER.encode(sealed.strip_prefix(MAGIC)?.get(..ID_BYTES)?))
}

impl EncryptionKey {
    /// Parses the content of a key file, which is 32 bytes in base64, with or without padding.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let bytes = BASE64.decode(text.trim()).unwrap_or_default();
        Self::from_bytes(&bytes).ok_or(Error::InvalidEncryptionKey)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub(super) fn generate() -> Self {
        Self(random())
    }

    fn derive(&self, salt: &[u8], label: &[u8]) -> [u8; SECRET_BYTES] {
        let mut derived = [0; SECRET_BYTES];
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let info = [label];
        let expanded = extracted.expand(&info, hkdf::HKDF_SHA256);
        let filled = expanded.and_then(|output| output.fill(&mut derived));
        filled.expect("the output has the size of one digest");
        derived
    }

    /// Returns a public identifier of the key, in hexadecimal.
    pub(super) fn id(&self) -> String {
        HEXLOWER.encode(&self.derive(&[], ID_LABEL)[..ID_BYTES])
    }

    /// Returns the digest that ends the name of a data object. A digest of the ciphertext would change in every run and
    /// prevent the reuse of objects. An unkeyed digest of the plaintext would confirm a guess of the content.
    pub(super) fn digest(&self, stem: &str, plaintext: &[u8]) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.derive(&[], DIGEST_LABEL));
        let mut context = hmac::Context::with_key(&key);
        context.update(stem.as_bytes());
        context.update(&[0]);
        context.update(plaintext);
        HEXLOWER.encode(context.sign().as_ref())
    }

    fn object_key(&self, salt: &[u8]) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.derive(salt, OBJECT_LABEL));
        LessSafeKey::new(key.expect("the key has 256 bits"))
    }

    pub(super) fn seal(&self, name: &str, plaintext: &[u8]) -> Vec<u8> {
        let salt = random();
        let mut sealed = Vec::with_capacity(HEADER_BYTES + plaintext.len() + AES_256_GCM.tag_len());
        sealed.extend_from_slice(MAGIC);
        sealed.extend_from_slice(&self.derive(&[], ID_LABEL)[..ID_BYTES]);
        sealed.extend_from_slice(&salt);
        let associated = associated_data(&sealed, name);
        sealed.extend_from_slice(plaintext);
        let key = self.object_key(&salt);
        let tag = key.seal_in_place_separate_tag(nonce(), associated, &mut sealed[HEADER_BYTES..]);
        sealed.extend_from_slice(tag.expect("an object is smaller than 64 GiB").as_ref());
        sealed
    }

    /// Returns `None` unless this key has sealed exactly these bytes under this name.
    pub(super) fn open(&self, name: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (header, body) = sealed.split_at_checked(HEADER_BYTES)?;
        let key = self.object_key(&header[SALT_OFFSET..]);
        let mut buffer = body.to_vec();
        let opened = key.open_in_place(nonce(), associated_data(header, name), &mut buffer);
        let length = opened.ok()?.len();
        buffer.truncate(length);
        Some(buffer)
    }

    pub(super) fn wrap_key(&self, name: &str, data_key: &Self) -> Vec<u8> {
        self.seal(name, &data_key.0)
    }

    pub(super) fn unwrap_key(&self, name: &str, wrapped: &[u8]) -> Option<Self> {
        Self::from_bytes(&self.open(name, wrapped)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes 0 to 31.
    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    fn key() -> EncryptionKey {
        EncryptionKey::parse(KEY).expect("a valid key")
    }

    /// The expected values come from the Python implementation.
    #[test]
    fn format_is_stable() {
        assert_eq!(key().id(), "0ec575c20b5331fc");
        assert_eq!(
            key().digest("stem", b"payload"),
            "02123ee70cd1a33e171a3cd73b955082ea68f2a8eab52f383f93dfd039c5461b"
        );
        let sealed = "TVNCNA7FdcILUzH86R3GTCZXH3ZXbVmcHiPRUEiG4l/QMfCFneI3u0hf602DsYOI/we722U0RH+vBhzXLCJqAJkrUg==";
        let sealed = BASE64.decode(sealed).expect("valid base64");
        assert_eq!(key_id_of(&sealed), Some(key().id()));
        assert_eq!(key().open("name", &sealed), Some(b"payload".to_vec()));
    }

    #[test]
    fn every_change_of_an_object_or_its_name_is_detected() {
        let key = key();
        let sealed = key.seal("name", b"payload");
        assert_eq!(key.open("name", &sealed), Some(b"payload".to_vec()));
        assert_eq!(key.open("other", &sealed), None);
        assert_eq!(EncryptionKey::generate().open("name", &sealed), None);
        for index in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[index] ^= 1;
            assert_eq!(key.open("name", &changed), None, "byte {index}");
            assert_eq!(key.open("name", &sealed[..index]), None, "{index} bytes");
        }
    }

    #[test]
    fn objects_never_share_a_key_stream() {
        let (first, second) = (key().seal("name", b"payload"), key().seal("name", b"payload"));
        assert_ne!(first[HEADER_BYTES..], second[HEADER_BYTES..]);
    }

    #[test]
    fn key_file_holds_exactly_32_bytes() {
        let padded = EncryptionKey::parse(&format!(" {KEY}\r\n")).expect("a valid key");
        assert_eq!(format!("{padded:?}"), format!("EncryptionKey({})", key().id()));
        let unpadded = EncryptionKey::parse(KEY.trim_end_matches('=')).expect("a valid key");
        assert_eq!(unpadded.id(), key().id());
        let hexadecimal = "ab".repeat(32);
        for text in ["", "correct horse battery staple", &KEY[4..], hexadecimal.as_str()] {
            assert!(EncryptionKey::parse(text).is_err(), "{text}");
        }
    }
}
