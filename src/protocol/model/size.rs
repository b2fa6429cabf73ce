//! Parsing of sizes and counts with unit suffixes, for the command line and the configuration.

/// The reason why a text is not a valid size or count.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// The text does not start with a number.
    #[error("`{text}` is not a number; examples: {examples}")]
    NotANumber { text: String, examples: &'static str },
    /// The suffix is not a supported unit.
    #[error("`{unit}` is not a known unit; examples: {examples}")]
    UnknownUnit { unit: String, examples: &'static str },
    /// A thousands separator is misplaced, and may have been meant as a decimal comma.
    #[error(
        "`{text}` is ambiguous: use a point for fractions (1.5), and groups of three digits for thousands (1,500 or \
         1_500)"
    )]
    Ambiguous { text: String },
    /// The number has a decimal point but no unit.
    #[error("`{text}` is not a whole number; examples: {examples}")]
    NotWhole { text: String, examples: &'static str },
    /// The value does not fit in a `u64`.
    #[error("`{text}` is too large")]
    TooLarge { text: String },
}

const SIZE_UNITS: &[(&str, u64)] = &[
    ("b", 1),
    ("kib", 1 << 10),
    ("mib", 1 << 20),
    ("gib", 1 << 30),
    ("tib", 1 << 40),
    ("k", 1 << 10),
    ("m", 1 << 20),
    ("g", 1 << 30),
    ("t", 1 << 40),
    ("kb", 1_000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
];

const COUNT_UNITS: &[(&str, u64)] = &[("k", 1_000), ("m", 1_000_000), ("g", 1_000_000_000)];

/// Parses a size in bytes, such as `512`, `64KiB`, `1.5GiB` or `10MB`. `K`, `M`, `G` and `T` alone are powers of 1,024.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    parse_scaled(text, SIZE_UNITS, "512, 64KiB, 10MB or 1GiB")
}

/// Like [`parse`], but also accepts two forms that are valid numbers in TOML: underscores between any digits, and a
/// zero fraction without a unit, such as `512.0`.
pub fn parse_setting(text: &str) -> Result<u64, SizeError> {
    let (number, unit) = split_number(text.trim());
    let number = number.replace('_', "");
    let number = match number.split_once('.') {
        Some((whole, fraction)) if number != "." && fraction.bytes().all(|b| b == b'0') => {
            if whole.is_empty() {
                "0"
            } else {
                whole
            }
        }
        _ => &number,
    };
    parse(&format!("{number}{unit}"))
}

/// Parses a count such as `1000`, `1,000`, `1_000`, `10k` or `1M`.
pub fn parse_count(text: &str) -> Result<u64, SizeError> {
    parse_scaled(text, COUNT_UNITS, "1000, 1_000, 10k or 1M")
}

/// Splits the leading number, including its separators, from the unit.
fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !(c.is_ascii_digit() || matches!(c, '.' | '_' | ',')));
    text.split_at(end.unwrap_or(text.len()))
}

/// Parses a number with optional thousands separators and an optional suffix from `units`.
fn parse_scaled(text: &str, units: &[(&str, u64)], examples: &'static str) -> Result<u64, SizeError> {
    let text = text.trim();
    let (number, unit) = split_number(text);
    let unit = unit.trim();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let not_a_number = || SizeError::NotANumber {
        text: text.to_owned(),
        examples,
    };
    if whole.is_empty() && fraction.is_empty() || !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return Err(not_a_number());
    }
    let factor = match units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)) {
        Some(&(_, factor)) => factor,
        None if unit.is_empty() => 1,
        None => {
            let unit = unit.to_owned();
            return Err(SizeError::UnknownUnit { unit, examples });
        }
    };
    let whole = remove_separators(whole).ok_or_else(|| SizeError::Ambiguous { text: text.to_owned() })?;
    // Reject a point without a unit: in some locales, 1.500 means one thousand five hundred.
    if factor == 1 && number.contains('.') {
        let text = text.to_owned();
        return Err(SizeError::NotWhole { text, examples });
    }
    let too_large = || SizeError::TooLarge { text: text.to_owned() };
    let whole: u64 = match whole.as_str() {
        "" => 0,
        digits => digits.parse().map_err(|_| too_large())?,
    };
    let fraction = match fraction {
        "" => 0.0,
        digits => format!("0.{digits}").parse::<f64>().map_err(|_| not_a_number())? * factor as f64,
    };
    whole
        .checked_mul(factor)
        .and_then(|whole| whole.checked_add(fraction.round() as u64))
        .ok_or_else(too_large)
}

/// Removes thousands separators. Returns `None` if they are misplaced.
fn remove_separators(number: &str) -> Option<String> {
    let Some(separator) = number.chars().find(|c| !c.is_ascii_digit()) else {
        return Some(number.to_owned());
    };
    let mut groups = number.split(separator);
    let is_first = |group: &str| (1..=3).contains(&group.len());
    let is_grouped = groups.next().is_some_and(is_first) && groups.all(|group| group.len() == 3);
    let digits = number.replace(separator, "");
    (is_grouped && digits.bytes().all(|b| b.is_ascii_digit())).then_some(digits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_accept_command_line_and_toml_forms() {
        for (text, bytes) in [
            ("10M", 10 << 20),
            ("1,024 MiB", 1 << 30),
            ("1.5GiB", 3 << 29),
            ("10_00", 1_000),
            ("512.0", 512),
            ("2.0 KB", 2_000),
        ] {
            assert_eq!(parse_setting(text), Ok(bytes), "{text}");
        }
        for bad in ["", ".", "_", "MiB", "0.3B", "1,5GiB", "1M_iB", "20000000TiB"] {
            assert!(parse_setting(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn possible_decimal_commas_and_thousands_points_are_rejected() {
        assert!(matches!(parse("1,5GiB"), Err(SizeError::Ambiguous { .. })));
        assert!(matches!(parse_count("1.000"), Err(SizeError::NotWhole { .. })));
    }
}
