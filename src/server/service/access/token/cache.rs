//! Keeps verified tokens, so that a request costs no signature check.

use std::collections::HashMap;
use std::sync::Arc;

use super::Token;

/// The total length of the tokens in one generation. The cache has two generations.
const GENERATION_BYTES_MAX: usize = 4 << 20;

/// The end of a token's signature. Hashing the whole token would take longer than the rest of the lookup.
type Suffix = [u8; 32];

struct Entry {
    text: Box<[u8]>,
    token: Arc<Token>,
}

/// When the young generation is full, it replaces the old one. A token that is used moves back to the young one.
#[derive(Default)]
pub(super) struct TokenCache {
    young: HashMap<Suffix, Entry>,
    young_bytes: usize,
    old: HashMap<Suffix, Entry>,
}

/// Compares two tokens in a time that does not depend on where they differ.
fn is_same(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len() && one.iter().zip(other).fold(0, |bits, (a, b)| bits | (a ^ b)) == 0
}

impl TokenCache {
    pub fn get(&mut self, text: &[u8]) -> Option<Arc<Token>> {
        let suffix: &Suffix = text.last_chunk()?;
        if let Some(entry) = self.young.get(suffix) {
            return is_same(&entry.text, text).then(|| entry.token.clone());
        }
        let entry = self.old.get(suffix).filter(|entry| is_same(&entry.text, text))?;
        let token = entry.token.clone();
        self.insert(text, token.clone());
        Some(token)
    }

    pub fn insert(&mut self, text: &[u8], token: Arc<Token>) {
        let Some(suffix) = text.last_chunk::<32>() else {
            return;
        };
        if self.young_bytes + text.len() > GENERATION_BYTES_MAX {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        self.young_bytes += text.len();
        let text = text.into();
        self.young.insert(*suffix, Entry { text, token });
    }
}
