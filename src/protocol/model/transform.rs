//! Subject transforms, which rewrite the subjects that match a filter.

use super::subject::{Filter, SubjectError, validate_subject};

/// The reason why a transform is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransformError {
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// The destination has a wildcard with no counterpart in the source filter.
    #[error(
        "{to:?} has a wildcard with no counterpart in {from:?}: each wildcard is replaced by the match of the \
         corresponding wildcard in the filter"
    )]
    Wildcard { from: String, to: String },
    #[error("{0} is not supported; use wildcard(N) or partition(COUNT, N, ...), where N numbers a `*` of the filter")]
    Function(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Literal(Box<str>),
    /// The token at this zero-based index.
    Token(usize),
    /// The token at this zero-based index and all tokens after it.
    Rest(usize),
    /// A hash, modulo the count, of the tokens at these indexes. Without indexes, the whole subject is hashed.
    Partition(u32, Vec<usize>),
}

/// Returns `true` if [`Transform::with_functions`] does not treat the token as a literal or a wildcard.
pub fn is_function(token: &str) -> bool {
    token.contains("{{")
        || token
            .strip_prefix('$')
            .is_some_and(|index| index.parse::<u32>().is_ok())
}

/// Parses a function without spaces. `stars` are the indexes of the filter's `*` tokens.
fn parse_function(token: &str, stars: &[usize]) -> Option<Piece> {
    let star = |number: &str| stars.get(number.parse::<usize>().ok()?.checked_sub(1)?).copied();
    if let Some(number) = token.strip_prefix('$') {
        return star(number).map(Piece::Token);
    }
    let (name, arguments) = token.strip_circumfix("{{", ")}}")?.split_once('(')?;
    match name.to_ascii_lowercase().as_str() {
        "wildcard" => star(arguments).map(Piece::Token),
        "partition" => {
            let mut arguments = arguments.split(',');
            let count = arguments.next()?.parse::<u32>().ok().filter(|count| *count > 0)?;
            Some(Piece::Partition(count, arguments.map(star).collect::<Option<_>>()?))
        }
        _ => None,
    }
}

/// Computes the 32-bit FNV-1a hash, with which NATS assigns partitions.
fn partition_hash(subject: &str, indexes: &[usize]) -> u32 {
    let tokens = indexes.iter().filter_map(|at| subject.split('.').nth(*at));
    let bytes = tokens.chain(indexes.is_empty().then_some(subject)).flat_map(str::bytes);
    bytes.fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

/// Rewrites the subjects that match a filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transform {
    filter: Filter,
    /// The parts of the new subject. Empty leaves subjects unchanged.
    pieces: Vec<Piece>,
}

impl Transform {
    /// Creates a transform from the filter `from` to the pattern `to`.
    ///
    /// Each wildcard in `to` is replaced by the match of the corresponding wildcard in `from`, in order. An empty
    /// `from` matches everything, and an empty `to` leaves subjects unchanged.
    pub fn new(from: &str, to: &str) -> Result<Self, TransformError> {
        let filter = Filter::parse(if from.is_empty() { ">" } else { from })?;
        if to.is_empty() {
            let pieces = Vec::new();
            return Ok(Self { filter, pieces });
        }
        let to = Filter::parse(to)?;
        let stars: Vec<usize> = filter
            .tokens()
            .enumerate()
            .filter(|(_, token)| *token == "*")
            .map(|(at, _)| at)
            .collect();
        let mut stars = stars.into_iter();
        let rest = filter.tokens().position(|token| token == ">");
        let pieces = to.tokens().map(|token| match token {
            "*" => stars.next().map(Piece::Token),
            ">" => rest.map(Piece::Rest),
            literal => Some(Piece::Literal(literal.into())),
        });
        let pieces: Option<Vec<Piece>> = pieces.collect();
        let pieces = pieces.ok_or_else(|| TransformError::Wildcard {
            from: filter.to_string(),
            to: to.to_string(),
        })?;
        Ok(Self { filter, pieces })
    }

    /// Like [`new`](Self::new), but `to` can also contain the NATS functions `$N`, `{{wildcard(N)}}` and
    /// `{{partition(COUNT, N, ...)}}`.
    pub fn with_functions(from: &str, to: &str) -> Result<Self, TransformError> {
        let tokens = to.split('.').map(|token| {
            if is_function(token) {
                token.replace(' ', "")
            } else {
                token.to_owned()
            }
        });
        let mut transform = Self::new(from, &tokens.collect::<Vec<_>>().join("."))?;
        let stars: Vec<usize> = from
            .split('.')
            .enumerate()
            .filter_map(|(at, token)| (token == "*").then_some(at))
            .collect();
        for piece in &mut transform.pieces {
            if let Piece::Literal(token) = &*piece
                && is_function(token)
            {
                *piece = parse_function(token, &stars).ok_or_else(|| TransformError::Function(token.to_string()))?;
            }
        }
        Ok(transform)
    }

    /// Writes the transformed subject to `new`. Returns `false` if `subject` does not match the filter, and an error if
    /// the result is too long.
    pub fn apply(&self, subject: &str, new: &mut String) -> Result<bool, SubjectError> {
        new.clear();
        if !self.filter.matches(subject) {
            return Ok(false);
        }
        if self.pieces.is_empty() {
            new.push_str(subject);
            return Ok(true);
        }
        for piece in &self.pieces {
            if !new.is_empty() {
                new.push('.');
            }
            match piece {
                Piece::Literal(text) => new.push_str(text),
                Piece::Token(at) => new.push_str(subject.split('.').nth(*at).unwrap_or_default()),
                Piece::Partition(count, indexes) => {
                    new.push_str(&(partition_hash(subject, indexes) % count).to_string())
                }
                Piece::Rest(at) => new.push_str(subject.splitn(at + 1, '.').nth(*at).unwrap_or_default()),
            }
        }
        validate_subject(new)?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transformed(from: &str, to: &str, subject: &str) -> Option<String> {
        let mut new = String::new();
        let transform = Transform::new(from, to).expect("valid");
        transform.apply(subject, &mut new).expect("short enough").then_some(new)
    }

    #[test]
    fn wildcards_are_replaced_by_their_matches() {
        assert_eq!(transformed("", "", "a.b").as_deref(), Some("a.b"));
        assert_eq!(transformed("", "eu.>", "a.b").as_deref(), Some("eu.a.b"));
        assert_eq!(
            transformed("orders.*.*.>", "o.*.x.*.>", "orders.eu.7.a.b").as_deref(),
            Some("o.eu.x.7.a.b")
        );
        assert_eq!(transformed("orders.*", "all", "orders.eu").as_deref(), Some("all"));
        assert_eq!(transformed("orders.*", "all", "orders.eu.7"), None);
    }

    #[test]
    fn wildcards_need_a_counterpart() {
        for (from, to) in [("a.*", "a.*.*"), ("a.*", ">"), ("a.b", "*"), ("", "*")] {
            assert!(
                matches!(Transform::new(from, to), Err(TransformError::Wildcard { .. })),
                "{from} {to}"
            );
        }
    }

    #[test]
    fn overlong_results_are_rejected() {
        let transform = Transform::new("", "eu.>").expect("valid");
        assert!(
            transform
                .apply(
                    &"x".repeat(crate::model::limits::SUBJECT_BYTES_MAX - 1),
                    &mut String::new()
                )
                .is_err()
        );
    }
}
