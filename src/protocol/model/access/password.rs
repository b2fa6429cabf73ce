//! The passwords of NATS clients.
//!
//! The released `Credential` message cannot gain a variant. A password is therefore a credential whose ID starts with
//! `pw-`, and whose `key_sha256` contains a bcrypt hash.

use std::ops::RangeInclusive;

use sha2::{Digest, Sha256};

const ID_PREFIX: &str = "pw-";
/// bcrypt ignores any further bytes.
pub const PASSWORD_BYTES_MAX: usize = 72;
/// The accepted costs. The highest takes about a second of CPU time.
pub const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;

/// Returns the credential ID for a user's hash. It reveals nothing, because the hash contains a random salt.
pub fn password_id(user: &str, hash: &str) -> String {
    let digest = Sha256::new().chain_update(user).chain_update(hash).finalize();
    let number = digest[..6]
        .iter()
        .fold(0, |number: u64, byte| (number << 8) | u64::from(*byte));
    format!("{ID_PREFIX}{number:012x}")
}

/// Returns whether a credential ID is that of a password.
pub fn is_password_id(id: &str) -> bool {
    id.strip_prefix(ID_PREFIX)
        .is_some_and(|digits| digits.len() == 12 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Returns whether `hash` is a bcrypt hash with an accepted cost.
pub fn is_bcrypt_hash(hash: &[u8]) -> bool {
    let [
        b'$',
        b'2',
        b'a' | b'b' | b'x' | b'y',
        b'$',
        tens @ b'0'..=b'9',
        ones @ b'0'..=b'9',
        b'$',
        rest @ ..,
    ] = hash
    else {
        return false;
    };
    BCRYPT_COSTS.contains(&u32::from((tens - b'0') * 10 + (ones - b'0')))
        && rest.len() == 53
        && rest
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"./".contains(byte))
}
