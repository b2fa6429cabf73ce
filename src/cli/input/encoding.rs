//! Detects and decodes UTF-16 and byte order marks, as written by Windows tools and spreadsheets.

use std::io::{self, BufRead, BufReader, Cursor, Read};

pub(crate) type Input = Box<dyn BufRead + Send>;

/// The encoding of an input, as detected from its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// UTF-8, with the length of its byte order mark.
    Utf8(usize),
    Utf16 {
        big_endian: bool,
        /// Length of the byte order mark.
        bom_len: usize,
    },
}

impl Encoding {
    fn from_prefix(begin: &[u8]) -> Self {
        match begin {
            [0xef, 0xbb, 0xbf, ..] => Encoding::Utf8(3),
            [0xff, 0xfe, ..] => Encoding::Utf16 {
                big_endian: false,
                bom_len: 2,
            },
            [0xfe, 0xff, ..] => Encoding::Utf16 {
                big_endian: true,
                bom_len: 2,
            },
            // JSON starts with an ASCII character and contains no NUL, so a zero in the first two bytes means UTF-16.
            [1..=255, 0, ..] => Encoding::Utf16 {
                big_endian: false,
                bom_len: 0,
            },
            [0, 1..=255, ..] => Encoding::Utf16 {
                big_endian: true,
                bom_len: 0,
            },
            _ => Encoding::Utf8(0),
        }
    }
}

/// Detects the encoding of JSON from its first bytes. Returns the encoding and the complete input.
pub(crate) fn detect(mut input: Input) -> io::Result<(Encoding, Input)> {
    let mut begin = Vec::new();
    (&mut input).take(2).read_to_end(&mut begin)?;
    if begin == [0xef, 0xbb] {
        (&mut input).take(1).read_to_end(&mut begin)?;
    }
    Ok((Encoding::from_prefix(&begin), Box::new(Cursor::new(begin).chain(input))))
}

/// Number of bytes that [`detect_text`] examines.
const DETECTION_BYTES: usize = 4_096;

/// Like [`detect`], but examines more bytes, as arbitrary text requires.
pub(crate) fn detect_text(mut input: Input) -> io::Result<(Encoding, Input)> {
    let begin = input.fill_buf()?;
    let wide = [false, true]
        .into_iter()
        .find(|is_big| is_likely_utf16(&begin[..begin.len().min(DETECTION_BYTES)], *is_big));
    let (encoding, input) = detect(input)?;
    let encoding = match (encoding, wide) {
        (Encoding::Utf8(3) | Encoding::Utf16 { bom_len: 2, .. }, _) => encoding,
        (_, Some(is_big)) => Encoding::Utf16 {
            big_endian: is_big,
            bom_len: 0,
        },
        (_, None) => Encoding::Utf8(0),
    };
    Ok((encoding, input))
}

/// Returns whether the bytes are very likely UTF-16: most characters are ASCII or the lines end with CRLF, and no code
/// unit has a zero low byte.
fn is_likely_utf16(begin: &[u8], is_big: bool) -> bool {
    let (mut all, mut ascii, mut ends, mut before) = (0, 0, 0, 0);
    for &[first, second] in begin.as_chunks().0 {
        let (high, low) = if is_big { (first, second) } else { (second, first) };
        if low == 0 {
            return false;
        }
        all += 1;
        ascii += usize::from(high == 0 && low < 0x80);
        ends += usize::from(high == 0 && low == b'\n' && before == b'\r');
        before = if high == 0 { low } else { 0 };
    }
    all > 1 && (ascii * 4 >= all * 3 || ends > 0)
}

/// Converts JSON from any Unicode encoding to UTF-8 without a byte order mark.
pub(crate) fn json(input: Input) -> io::Result<Input> {
    let (encoding, mut input) = detect(input)?;
    let (Encoding::Utf8(mark) | Encoding::Utf16 { bom_len: mark, .. }) = encoding;
    io::copy(&mut (&mut input).take(mark as u64), &mut io::sink())?;
    Ok(match encoding {
        Encoding::Utf8(_) => input,
        Encoding::Utf16 { big_endian: is_big, .. } => {
            Box::new(BufReader::with_capacity(1 << 16, Decoder::new(input, is_big)))
        }
    })
}

/// Reads UTF-16 as UTF-8.
struct Decoder {
    input: Input,
    is_big: bool,
    /// Bytes that were read but are not a whole character yet.
    pending: Vec<u8>,
    /// Decoded bytes that were not returned yet.
    ready: Cursor<Vec<u8>>,
    /// Number of input bytes decoded so far, for error messages.
    position: u64,
}

impl Decoder {
    fn new(input: Input, is_big: bool) -> Self {
        Decoder {
            input,
            is_big,
            pending: Vec::new(),
            ready: Cursor::default(),
            position: 0,
        }
    }

    /// Decodes the bytes that are available. Returns `false` at the end of the input.
    fn fill(&mut self) -> io::Result<bool> {
        let read = self.input.fill_buf()?;
        let is_end = read.is_empty();
        self.pending.extend_from_slice(read);
        let used = read.len();
        self.input.consume(used);
        let unit = if self.is_big {
            u16::from_be_bytes
        } else {
            u16::from_le_bytes
        };
        let mut units: Vec<u16> = self.pending.as_chunks().0.iter().copied().map(unit).collect();
        // The second half of a surrogate pair may not have been read yet.
        units.pop_if(|last| !is_end && (0xd800..0xdc00).contains(last));
        let is_truncated = is_end && units.len() * 2 != self.pending.len();
        let (Ok(text), false) = (String::from_utf16(&units), is_truncated) else {
            let begin = self.position;
            let end = begin + self.pending.len() as u64;
            let message = format!("the input starts as UTF-16, but has invalid UTF-16 between bytes {begin} and {end}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        };
        self.pending.drain(..units.len() * 2);
        self.position += units.len() as u64 * 2;
        self.ready = Cursor::new(text.into_bytes());
        Ok(!is_end)
    }
}

impl Read for Decoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.ready.read(buffer)?;
            if read > 0 || buffer.is_empty() || !self.fill()? {
                return Ok(read);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(bytes: Vec<u8>) -> io::Result<String> {
        // A tiny buffer, so that characters are split across its boundary.
        let mut text = String::new();
        json(Box::new(BufReader::with_capacity(3, Cursor::new(bytes))))?.read_to_string(&mut text)?;
        Ok(text)
    }

    #[test]
    fn json_is_read_in_every_unicode_encoding() {
        let text = "{\"payload\": \"é 😀\"}\r\n{}";
        for mark in ["", "\u{feff}"] {
            let marked = format!("{mark}{text}");
            let units = || marked.encode_utf16();
            assert_eq!(read(marked.clone().into_bytes()).unwrap(), text);
            assert_eq!(read(units().flat_map(u16::to_le_bytes).collect()).unwrap(), text);
            assert_eq!(read(units().flat_map(u16::to_be_bytes).collect()).unwrap(), text);
        }
        for short in ["", "1", "{}"] {
            assert_eq!(read(short.into()).unwrap(), short);
        }
    }

    #[test]
    fn utf16_is_detected_without_a_bom() {
        let of = |bytes: Vec<u8>| detect_text(Box::new(Cursor::new(bytes))).unwrap().0;
        for text in ["a,b\r\n1,2\r\n", "price: 5 €\n", "Имя\r\nАнна\r\n"] {
            let (little, big) = (u16::to_le_bytes, u16::to_be_bytes);
            for (big_endian, to_bytes) in [(false, little as fn(u16) -> [u8; 2]), (true, big)] {
                let bytes = text.encode_utf16().flat_map(to_bytes).collect();
                assert_eq!(of(bytes), Encoding::Utf16 { big_endian, bom_len: 0 }, "{text}");
            }
            assert_eq!(of(text.into()), Encoding::Utf8(0));
        }
        for bytes in [&b"a\0"[..], b"x\0\ny\0\n", b"\0\0\0\x01\0\x02", b"a", b""] {
            assert_eq!(of(bytes.into()), Encoding::Utf8(0), "{bytes:?}");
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
