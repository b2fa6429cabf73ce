//! Parses `gateway.remotes`, such as `us us1:7414,us2:7414 allow=read,mirror share=names protect=*/*; ap ap1:7414`.

use super::value::{Addresses, Kind, SettingValue, ValueError};
use crate::control::region::ConfiguredLink;
use crate::machine::meta::{PolicyError, RemoteError, StreamSelector, normalise_remote};
use crate::model::limits::REMOTES_MAX;
use crate::wire::internal::LinkSharing;
use crate::wire::v1::{Remote, RemoteRight};

/// The configured links to other clusters, with unique names.
#[derive(Debug, Clone, PartialEq)]
pub struct Remotes(pub Vec<ConfiguredLink>);

/// The value of `gateway.remotes` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RemotesError {
    #[error("{0:?} is not HOST:PORT")]
    Address(String),
    #[error("a comma must not be followed by a space")]
    SpaceAfterComma,
    #[error("unknown right {0:?}")]
    UnknownRight(String),
    #[error("cannot share {0:?}; the options are `names` and `users`")]
    UnknownSharing(String),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("unexpected {0:?}")]
    UnexpectedWord(String),
    #[error("{0:?} is listed twice")]
    Duplicate(String),
    #[error("at most {REMOTES_MAX} clusters can be linked")]
    TooMany,
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

fn remote(text: &str) -> Result<ConfiguredLink, RemotesError> {
    let mut words = text.split_whitespace().peekable();
    let mut remote = Remote {
        name: words.next().unwrap_or_default().to_owned(),
        ..Remote::default()
    };
    if let Some(addresses) = words.next_if(|word| !word.contains('=')) {
        let parsed = Addresses::parse(addresses);
        remote.addresses = parsed.ok_or_else(|| RemotesError::Address(addresses.to_owned()))?.0;
    }
    let (mut sharing, mut protect) = (None::<LinkSharing>, Vec::new());
    for word in words {
        let unexpected = || RemotesError::UnexpectedWord(word.to_owned());
        let (key, values) = word.split_once('=').ok_or_else(unexpected)?;
        for value in values.split(',') {
            match (key, value) {
                (_, "") if !values.is_empty() => return Err(RemotesError::SpaceAfterComma),
                ("allow", _) => {
                    let right =
                        RemoteRight::of_word(value).ok_or_else(|| RemotesError::UnknownRight(value.to_owned()))?;
                    remote.rights.push(right.into());
                }
                ("share", "names") => sharing.get_or_insert_default().names = true,
                ("share", "users") => sharing.get_or_insert_default().users = true,
                ("share", "none") => {}
                ("share", _) => return Err(RemotesError::UnknownSharing(value.to_owned())),
                ("protect", _) => protect.push(value.to_owned()),
                _ => return Err(unexpected()),
            }
        }
    }
    normalise_remote(&mut remote, "")?;
    StreamSelector::parse(&protect, &[])?;
    Ok(ConfiguredLink {
        remote,
        sharing,
        protect,
    })
}

fn remotes(text: &str) -> Result<Remotes, RemotesError> {
    let mut all: Vec<ConfiguredLink> = Vec::new();
    for entry in text.split(';').filter(|entry| !entry.trim().is_empty()) {
        let one = remote(entry)?;
        if all.iter().any(|other| other.remote.name == one.remote.name) {
            return Err(RemotesError::Duplicate(one.remote.name));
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
        let option = |key: &str, values: String| {
            if values.is_empty() {
                values
            } else {
                format!("{key}={values}")
            }
        };
        let show = |link: &ConfiguredLink| {
            let remote = &link.remote;
            let rights: Vec<_> = remote.rights().map(RemoteRight::word).collect();
            let words = [
                remote.name.clone(),
                remote.addresses.join(","),
                option("allow", rights.join(",")),
                option("share", link.sharing.unwrap_or_default().words().join(",")),
                option("protect", link.protect.join(",")),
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
        let text = "us us1:7414,[::1]:7414 allow=read,take-over; ap share=names,users protect=a*,b/*; za za1:7414; nz";
        let remotes = Remotes::parse(&format!("\n {text};\n")).expect("links");
        assert_eq!(remotes.show().as_deref(), Some(text));
        assert_eq!(remotes.0[0].remote.addresses.len(), 2);
        for (bad, why) in [
            ("us us1", "\"us1\" is not HOST:PORT"),
            ("us us1:1 allow=all", "unknown right \"all\""),
            ("us allow=read, mirror", "followed by a space"),
            ("us allow=read us1:1", "unexpected \"us1:1\""),
            ("us share=keys", "cannot share \"keys\""),
            ("us protect=a*b", "pattern is invalid"),
            ("us protect=", "pattern is invalid"),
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
