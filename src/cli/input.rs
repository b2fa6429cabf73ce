//! Messages from files and pipes: split at separators, or one JSON object per line.

pub(super) mod encoding;
mod json;

use std::io::{self, BufRead, Read as _};

pub(super) use json::{Defaults, parse_json};

/// Where one record ends and the next begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Separator {
    /// After these bytes, which belong to neither record.
    Bytes(Vec<u8>),
    /// After `\n` or `\r\n`.
    Line,
    /// At empty lines, any number of them.
    BlankLine,
    /// At line ends of any system: `\n`, `\r\n` or `\r`.
    AnyLine,
}

/// An input whose lines end with `\r` alone: it would be read as one record although several are expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the input has no line feed, but {returns} carriage returns: its lines seem to end as on an old Mac")]
pub(super) struct OldLines {
    returns: usize,
    paragraphs: bool,
}

impl OldLines {
    /// This error, if it is the reason why an input could not be read.
    pub(super) fn of(e: &io::Error) -> Option<Self> {
        e.get_ref()?.downcast_ref().copied()
    }

    pub(super) fn advice(self) -> &'static str {
        match self.paragraphs {
            false => "--delimiter '\\r' cuts it into lines; --delimiter '' publishes it as one message, as it is",
            true => "--delimiter '\\r\\r' cuts it at empty lines; --delimiter '' publishes it as one message, as it is",
        }
    }
}

/// Maximum length of a record: far more than a message may have, so that users get the server's own limit as the error.
const RECORD_BYTES_MAX: u64 = 32 << 20;

/// Records of an input, one at a time in one buffer.
#[derive(Debug)]
pub(super) struct Records<R> {
    reader: R,
    separator: Separator,
    buffer: Vec<u8>,
    /// The last line ended with `\r`: a following `\n` belongs to it.
    after_return: bool,
    /// A line feed was found.
    has_lines: bool,
}

impl<R: BufRead> Records<R> {
    pub(super) fn new(reader: R, separator: Separator) -> Self {
        Records {
            reader,
            separator,
            buffer: Vec::new(),
            after_return: false,
            has_lines: false,
        }
    }

    /// Called at the first line feed, or at the end if there is none: fails if the input would be a single record only
    /// because its lines end differently.
    fn check_lines(&mut self, paragraphs: bool) -> io::Result<()> {
        self.has_lines = self.buffer.ends_with(b"\n");
        let returns = self.buffer.iter().filter(|byte| **byte == b'\r').count();
        if self.has_lines || returns < 2 {
            return Ok(());
        }
        let old = OldLines { returns, paragraphs };
        Err(io::Error::new(io::ErrorKind::InvalidData, old))
    }

    /// The next record without its separator. Text after the last separator is a record if it is not empty.
    pub(super) fn next(&mut self) -> io::Result<Option<&[u8]>> {
        self.buffer.clear();
        match &self.separator {
            Separator::Bytes(separator) => {
                let separator = separator.clone();
                match separator.last() {
                    Some(&last) => self.until(last, &separator),
                    None => self.whole(),
                }
            }
            Separator::Line => self.line(),
            Separator::BlankLine => self.paragraph(),
            Separator::AnyLine => self.any_line(),
        }
    }

    /// How many more bytes the record may have.
    fn left(&self) -> io::Result<u64> {
        match RECORD_BYTES_MAX.saturating_sub(self.buffer.len() as u64) {
            0 => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("there is no separator within {RECORD_BYTES_MAX} bytes"),
            )),
            left => Ok(left),
        }
    }

    fn read_until(&mut self, last: u8) -> io::Result<usize> {
        let left = self.left()?;
        (&mut self.reader).take(left).read_until(last, &mut self.buffer)
    }

    fn any_line(&mut self) -> io::Result<Option<&[u8]>> {
        loop {
            self.left()?;
            let mut read = self.reader.fill_buf()?;
            if read.is_empty() {
                return Ok(Some(&self.buffer[..]).filter(|b| !b.is_empty()));
            }
            if std::mem::take(&mut self.after_return) && read[0] == b'\n' {
                self.reader.consume(1);
                continue;
            }
            let end = read.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            if let Some(end) = end {
                self.after_return = read[end] == b'\r';
                read = &read[..end];
            }
            self.buffer.extend_from_slice(read);
            let used = read.len() + usize::from(end.is_some());
            self.reader.consume(used);
            if end.is_some() {
                return Ok(Some(&self.buffer));
            }
        }
    }

    fn line(&mut self) -> io::Result<Option<&[u8]>> {
        if self.until(b'\n', b"\n")?.is_none() {
            return Ok(None);
        }
        let line = self.buffer.strip_suffix(b"\n");
        let line = line.map(|line| line.strip_suffix(b"\r").unwrap_or(line));
        Ok(Some(line.unwrap_or(&self.buffer)))
    }

    fn until(&mut self, last: u8, separator: &[u8]) -> io::Result<Option<&[u8]>> {
        loop {
            let read = self.read_until(last)?;
            if self.buffer.ends_with(separator) {
                self.has_lines = true;
                let end = self.buffer.len() - separator.len();
                return Ok(Some(&self.buffer[..end]));
            }
            if separator == b"\n" && !self.has_lines {
                self.check_lines(false)?;
            }
            if read == 0 {
                return Ok(Some(&self.buffer[..]).filter(|b| !b.is_empty()));
            }
        }
    }

    fn whole(&mut self) -> io::Result<Option<&[u8]>> {
        // One more byte shows whether that was all: a part must not be taken for the whole message.
        let input = &mut self.reader;
        let read = input.take(RECORD_BYTES_MAX + 1).read_to_end(&mut self.buffer)?;
        if read as u64 > RECORD_BYTES_MAX {
            let what = format!("the message has more than {RECORD_BYTES_MAX} bytes, which no server takes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(Some(&self.buffer[..]).filter(|b| !b.is_empty()))
    }

    fn paragraph(&mut self) -> io::Result<Option<&[u8]>> {
        loop {
            let begin = self.buffer.len();
            let read = self.read_until(b'\n')?;
            if !self.has_lines {
                self.check_lines(true)?;
            }
            let line = &self.buffer[begin..];
            let blank = matches!(line, b"\n" | b"\r\n");
            if blank && begin == 0 {
                self.buffer.clear();
                continue;
            }
            if blank || read == 0 {
                self.buffer.truncate(begin);
                let end = match &self.buffer[..] {
                    [.., b'\r', b'\n'] => begin - 2,
                    [.., b'\n'] => begin - 1,
                    _ => begin,
                };
                return Ok(Some(&self.buffer[..end]).filter(|_| begin > 0));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn cut(input: &str, separator: Separator) -> Vec<String> {
        // A tiny buffer, so that separators are split across its boundary.
        let reader = io::BufReader::with_capacity(3, input.as_bytes());
        let mut records = Records::new(reader, separator);
        let mut all = Vec::new();
        while let Some(r) = records.next().unwrap() {
            all.push(String::from_utf8(r.to_vec()).unwrap());
        }
        all
    }

    #[test]
    fn no_part_of_an_input_is_taken_for_all_of_it() {
        let endless = io::BufReader::new(io::repeat(b'x'));
        let mut records = Records::new(endless, Separator::Bytes(vec![]));
        let error = records.next().unwrap_err().to_string();
        assert!(error.contains("more than 33554432 bytes"), "{error}");
    }

    #[test]
    fn lines_are_kept_as_they_are() {
        let lines = || Separator::Line;
        assert_eq!(cut("a\n\nb\r\nc", lines()), ["a", "", "b", "c"]);
        assert_eq!(cut("a\n", lines()), ["a"]);
        assert!(cut("", lines()).is_empty());
        assert_eq!(cut("a\r\n\r\nb\nc", lines()), ["a", "", "b", "c"], "saved by Windows");
        assert_eq!(
            cut("a\r\nb", Separator::Bytes(b"\n".to_vec())),
            ["a\r", "b"],
            "asked for"
        );
    }

    #[test]
    fn long_separators() {
        let separator = || Separator::Bytes(b"--\n".to_vec());
        assert_eq!(cut("a\nb--\nc--\n", separator()), ["a\nb", "c"]);
        assert_eq!(cut("--\n-\n--\n", separator()), ["", "-\n"]);
        assert_eq!(cut("a\nb", Separator::Bytes(vec![])), ["a\nb"]);
    }

    #[test]
    fn paragraphs() {
        let cut = |input| cut(input, Separator::BlankLine);
        assert_eq!(cut("\n\na\nb\n\n\n\nc\n\n"), ["a\nb", "c"]);
        assert_eq!(cut("a\r\nb\r\n\r\nc"), ["a\r\nb", "c"]);
        assert_eq!(cut("a\n"), ["a"]);
        assert!(cut("\n\n\n").is_empty());
    }

    #[test]
    fn an_input_with_the_line_ends_of_an_old_mac_is_no_single_line() {
        let read = |input: &str, separator| {
            let mut records = Records::new(io::BufReader::with_capacity(3, input.as_bytes()), separator);
            records.next().map(drop).map_err(|e| OldLines::of(&e).unwrap())
        };
        let lines = || Separator::Bytes(b"\n".to_vec());
        assert_eq!(read("a\rb\rc", lines()).unwrap_err().returns, 2);
        assert!(read("a\rb\r\rc\r", Separator::BlankLine).unwrap_err().paragraphs);
        for one in ["a\r", "a\rb", "a\rb\rc\n", "a\r\nb\r\n"] {
            assert!(
                read(one, lines()).is_ok() && read(one, Separator::BlankLine).is_ok(),
                "{one:?}"
            );
        }
        assert!(read("a\rb\rc", Separator::Bytes(b"\r".to_vec())).is_ok());
        assert_eq!(cut("a\nb\rc\rd", lines()), ["a", "b\rc\rd"]);
    }

    #[test]
    fn lines_of_any_system() {
        let lines = || Separator::AnyLine;
        for text in ["a\nb\n\nc", "a\r\nb\r\n\r\nc\r\n", "a\rb\r\rc\r"] {
            assert_eq!(cut(text, lines()), ["a", "b", "", "c"], "{text:?}");
        }
        assert!(cut("", lines()).is_empty());
    }
}
