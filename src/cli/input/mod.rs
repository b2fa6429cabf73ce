//! Reads messages from files and pipes, either split at a separator or as one JSON object per line.

pub(super) mod encoding;
mod json;

use std::io::{self, BufRead, Read as _};

pub(super) use json::{Defaults, parse_json};

/// The boundary between two records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Separator {
    /// A byte string, which is part of neither record.
    Bytes(Vec<u8>),
    /// `\n` or `\r\n`.
    Line,
    /// One or more empty lines.
    BlankLine,
    /// Any line ending: `\n`, `\r\n` or `\r`.
    AnyLine,
}

/// The input uses bare `\r` line endings, so it would be read as one record where several are expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the input has {returns} carriage returns and no line feed, so it probably uses classic Mac line endings")]
pub(super) struct CarriageReturnLines {
    returns: usize,
    paragraphs: bool,
}

impl CarriageReturnLines {
    /// Extracts this error from an I/O error that wraps it.
    pub(super) fn from_io_error(e: &io::Error) -> Option<Self> {
        e.get_ref()?.downcast_ref().copied()
    }

    pub(super) fn advice(self) -> &'static str {
        if self.paragraphs {
            "--delimiter '\\r\\r' splits it at empty lines; --delimiter '' publishes it unchanged as one message"
        } else {
            "--delimiter '\\r' splits it into lines; --delimiter '' publishes it unchanged as one message"
        }
    }
}

/// Maximum length of an input record. It is far above the message size limit, so an oversized message normally gets the
/// server's more precise error.
const RECORD_BYTES_MAX: u64 = 32 << 20;

/// Reads records one at a time into a reused buffer.
#[derive(Debug)]
pub(super) struct Records<R> {
    reader: R,
    separator: Separator,
    buffer: Vec<u8>,
    /// The previous line ended with `\r`, so a following `\n` is part of that line ending.
    after_return: bool,
    /// At least one line feed has been read.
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

    /// Fails if the input uses bare `\r` line endings. Called at the first line feed, or at the end of an input that
    /// has none.
    fn check_lines(&mut self, paragraphs: bool) -> io::Result<()> {
        self.has_lines = self.buffer.ends_with(b"\n");
        let returns = self.buffer.iter().filter(|byte| **byte == b'\r').count();
        if self.has_lines || returns < 2 {
            return Ok(());
        }
        let old = CarriageReturnLines { returns, paragraphs };
        Err(io::Error::new(io::ErrorKind::InvalidData, old))
    }

    /// Returns the next record without its separator. Text after the last separator is a record unless it is empty.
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

    /// Returns how many more bytes the current record may hold, or an error if it is full.
    fn remaining_capacity(&self) -> io::Result<u64> {
        match RECORD_BYTES_MAX.saturating_sub(self.buffer.len() as u64) {
            0 => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("no separator found within {RECORD_BYTES_MAX} bytes"),
            )),
            left => Ok(left),
        }
    }

    fn read_until(&mut self, last: u8) -> io::Result<usize> {
        let left = self.remaining_capacity()?;
        (&mut self.reader).take(left).read_until(last, &mut self.buffer)
    }

    fn any_line(&mut self) -> io::Result<Option<&[u8]>> {
        loop {
            self.remaining_capacity()?;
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
        // Read one byte past the limit, so that a truncated input is not mistaken for the whole message.
        let input = &mut self.reader;
        let read = input.take(RECORD_BYTES_MAX + 1).read_to_end(&mut self.buffer)?;
        if read as u64 > RECORD_BYTES_MAX {
            let what =
                format!("the message has more than {RECORD_BYTES_MAX} bytes, which exceeds every server's limit");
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
                return Ok((begin > 0).then(|| &self.buffer[..end]));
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
    fn oversized_input_is_rejected_not_truncated() {
        let endless = io::BufReader::new(io::repeat(b'x'));
        let mut records = Records::new(endless, Separator::Bytes(vec![]));
        let error = records.next().unwrap_err().to_string();
        assert!(error.contains("more than 33554432 bytes"), "{error}");
    }

    #[test]
    fn lines_are_split_and_otherwise_unchanged() {
        let lines = || Separator::Line;
        assert_eq!(cut("a\n\nb\r\nc", lines()), ["a", "", "b", "c"]);
        assert_eq!(cut("a\n", lines()), ["a"]);
        assert!(cut("", lines()).is_empty());
        assert_eq!(cut("a\r\n\r\nb\nc", lines()), ["a", "", "b", "c"], "CRLF");
        assert_eq!(
            cut("a\r\nb", Separator::Bytes(b"\n".to_vec())),
            ["a\r", "b"],
            "an explicit separator keeps the carriage return"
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
    fn bare_carriage_returns_are_detected() {
        let read = |input: &str, separator| {
            let mut records = Records::new(io::BufReader::with_capacity(3, input.as_bytes()), separator);
            records
                .next()
                .map(drop)
                .map_err(|e| CarriageReturnLines::from_io_error(&e).unwrap())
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
    fn any_line_accepts_all_line_endings() {
        let lines = || Separator::AnyLine;
        for text in ["a\nb\n\nc", "a\r\nb\r\n\r\nc\r\n", "a\rb\r\rc\r"] {
            assert_eq!(cut(text, lines()), ["a", "b", "", "c"], "{text:?}");
        }
        assert!(cut("", lines()).is_empty());
    }
}
