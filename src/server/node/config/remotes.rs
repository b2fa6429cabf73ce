//! Parses `gateway.remotes`, such as `us us1:7414,us2:7414 allow=read,mirror; ap ap1:7414`.

use super::value::{Addresses, Kind, SettingValue, ValueError};
use crate::machine::meta::{RemoteError, normalise_remote};
use crate::model::limits::REMOTES_MAX;
use crate::wire::v1::{Remote, RemoteRight};

/// The configured links to other clusters, with unique names.
#[derive(Debug, Clone, PartialEq)]
pub struct Remotes(pub Vec<Remote>);

/// The value of `gateway.remotes` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RemotesError {
    #[error("{0:?} is not HOST:PORT")]
    Address(String),
    #[error("a comma must not be followed by a space")]
    SpaceAfterComma,
    #[error("unknown right {0:?}")]
    UnknownRight(String),
    #[error("unexpected {0:?}")]
    UnexpectedWord(String),
    #[error("{0:?} is listed twice")]
    Duplicate(String),
    #[error("at most {REMOTES_MAX} clusters can be linked")]
    TooMany,
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

fn remote(text: &str) -> Result<Remote, RemotesError> {
    let mut words = text.split_whitespace().peekable();
    let mut remote = Remote {
        name: words.next().unwrap_or_default().to_owned(),
        ..Remote::default()
    };
    if let Some(addresses) = words.next_if(|word| !word.contains('=')) {
        let parsed = Addresses::parse(addresses);
        remote.addresses = parsed.ok_or_else(|| RemotesError::Address(addresses.to_owned()))?.0;
    }
    if let Some(rights) = words.next_if(|word| word.starts_with("allow=")) {
        for word in rights.trim_start_matches("allow=").split(',') {
            let right = RemoteRight::of_word(word).ok_or_else(|| match word {
                "" => RemotesError::SpaceAfterComma,
                word => RemotesError::UnknownRight(word.to_owned()),
            })?;
            remote.rights.push(right.into());
        }
    }
    normalise_remote(&mut remote, "")?;
    match words.next() {
        Some(word) => Err(RemotesError::UnexpectedWord(word.to_owned())),
        None => Ok(remote),
    }
}

fn remotes(text: &str) -> Result<Remotes, RemotesError> {
    let mut all: Vec<Remote> = Vec::new();
    for entry in text.split(';').filter(|entry| !entry.trim().is_empty()) {
        let one = remote(entry)?;
        if all.iter().any(|other| other.name == one.name) {
            return Err(RemotesError::Duplicate(one.name));
        }
        all.push(one);
    }
    if all.len() <= REMOTES_MAX {
        Ok(Remotes(all))
    } else {
        Err(RemotesError::TooMany)
    }
}

impl SettingValue for Remotes {
    const KIND: Kind = Kind::Remotes;

    fn parse(text: &str) -> Option<Self> {
        remotes(text).ok()
    }

    fn read(text: &str, _range: Option<(&str, &str)>) -> Result<Self, ValueError> {
        Ok(remotes(text)?)
    }

    fn show(&self) -> Option<String> {
        let show = |remote: &Remote| {
            let rights: Vec<_> = remote.rights().map(RemoteRight::word).collect();
            let allow = (!rights.is_empty()).then(|| format!("allow={}", rights.join(",")));
            let words = [
                remote.name.clone(),
                remote.addresses.join(","),
                allow.unwrap_or_default(),
            ];
            let words: Vec<_> = words.into_iter().filter(|word| !word.is_empty()).collect();
            words.join(" ")
        };
        Some(self.0.iter().map(show).collect::<Vec<_>>().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_round_trip_and_errors_name_the_cause() {
        let text = "us us1:7414,[::1]:7414 allow=read,take-over; ap allow=mirror; za za1:7414; nz";
        let remotes = Remotes::parse(&format!("\n {text};\n")).expect("links");
        assert_eq!(remotes.show().as_deref(), Some(text));
        assert_eq!(remotes.0[0].addresses.len(), 2);
        for (bad, why) in [
            ("us us1", "\"us1\" is not HOST:PORT"),
            ("us us1:1 allow=all", "unknown right \"all\""),
            ("us allow=read, mirror", "followed by a space"),
            ("us allow=read us1:1", "unexpected \"us1:1\""),
            ("us; us", "twice"),
            ("us=us1:7414", "name"),
            ("us a:1 b:1", "unexpected \"b:1\""),
        ] {
            let error = Remotes::read(bad, None).expect_err(bad).to_string();
            assert!(
                error.split("; allowed").next().is_some_and(|cause| cause.contains(why)),
                "{error}"
            );
        }
    }
}
