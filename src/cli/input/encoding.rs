//! Handles the byte order mark of an input that has no size limit, and is therefore read as a stream.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

pub(crate) type Input = Box<dyn BufRead + Send>;

/// Removes the byte order mark, and returns the encoding that it names. An input without one is UTF-8.
pub(crate) fn strip_mark(mut input: Input) -> io::Result<(&'static Encoding, Input)> {
    let mut begin = Vec::new();
    (&mut input).take(2).read_to_end(&mut begin)?;
    // Waiting for a third byte in any other case would delay a short first line.
    if begin == [0xef, 0xbb] {
        (&mut input).take(1).read_to_end(&mut begin)?;
    }
    let (encoding, mark) = Encoding::for_bom(&begin).unwrap_or((UTF_8, 0));
    Ok((encoding, Box::new(Cursor::new(begin.split_off(mark)).chain(input))))
}

/// Converts an input to UTF-8 without a byte order mark. UTF-8 is passed on unchecked, so that its parser can name the
/// record of an invalid byte.
pub(crate) fn to_utf8(input: Input) -> io::Result<Input> {
    let (encoding, input) = strip_mark(input)?;
    if encoding == UTF_8 {
        return Ok(input);
    }
    let decoder = Some(encoding.new_decoder_without_bom_handling());
    Ok(Box::new(BufReader::with_capacity(1 << 16, Decoded { input, decoder })))
}

/// Unlike `encoding_rs_io`, this reader fails instead of replacing invalid input.
///
/// A read needs a buffer of at least 4 bytes.
struct Decoded {
    input: Input,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
}

impl Read for Decoded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let bytes = self.input.fill_buf()?;
            let is_end = bytes.is_empty();
            let (result, read, written) = decoder.decode_to_utf8_without_replacement(bytes, buffer, is_end);
            self.input.consume(read);
            if let DecoderResult::Malformed(..) = result {
                let cause = format!("the input is not valid {}", decoder.encoding().name());
                return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
            }
            if is_end {
                self.decoder = None;
            }
            if written > 0 || result == DecoderResult::OutputFull {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(bytes: Vec<u8>) -> io::Result<String> {
        // A tiny buffer, so that characters are split across its boundary.
        io::read_to_string(to_utf8(Box::new(BufReader::with_capacity(3, Cursor::new(bytes))))?)
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        let text = "{\"payload\": \"é 😀\"}\r\n{}";
        let marked = format!("\u{feff}{text}");
        let units = || marked.encode_utf16();
        assert_eq!(read(marked.clone().into_bytes()).unwrap(), text);
        assert_eq!(read(units().flat_map(u16::to_le_bytes).collect()).unwrap(), text);
        assert_eq!(read(units().flat_map(u16::to_be_bytes).collect()).unwrap(), text);
        for plain in ["", "1", text] {
            assert_eq!(read(plain.into()).unwrap(), plain);
        }
    }

    /// Invalid characters are never replaced silently.
    #[test]
    fn invalid_text_is_an_error() {
        for odd in [&b"\xff\xfe{\0}"[..], b"\xff\xfe\x00\xd8x\0", b"\xff\xfe\x00\xd8"] {
            assert!(read(odd.into()).unwrap_err().to_string().contains("UTF-16"), "{odd:?}");
        }
    }
}
