//! Derives the HMAC key from the contents of a token file.

use mainstem_protocol::text;

/// Returns the key for a handshake with a peer.
///
/// The key is the file's text without surrounding whitespace, so the encoding of the file does not matter. A file of
/// random bytes is not text, and its bytes are the key. The bytes are also the key if the peer does not announce that it
/// decodes its file, which lets a cluster whose files all have a byte order mark upgrade one node at a time.
pub fn key(file: &[u8], peer_decodes: bool) -> Vec<u8> {
    match text::decode(file) {
        Ok(text) if peer_decodes => text.trim_ascii().into(),
        Ok(_) | Err(_) => file.trim_ascii().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_does_not_change_the_key() {
        let marked = "\u{feff}secret \r\n";
        for file in [
            Vec::from("secret"),
            Vec::from(marked),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(key(&file, true), b"secret");
            assert_eq!(key(&file, false), file.trim_ascii());
        }
    }

    #[test]
    fn random_bytes_are_a_key() {
        assert_eq!(key(b"\x80\0\xff\x07\n", true), b"\x80\0\xff\x07");
    }
}
