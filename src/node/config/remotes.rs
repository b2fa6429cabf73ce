//! Links to other clusters in the configuration: `us us1:7414,us2:7414 allow=read,mirror; ap ap1:7414`.

use super::human::{Addresses, Human, Kind};
use crate::machine::meta::normalise_remote;
use crate::model::limits::REMOTES_MAX;
use crate::wire::v1::{Remote, RemoteRight};

/// Each name once.
#[derive(Debug, Clone, PartialEq)]
pub struct Remotes(pub Vec<Remote>);

fn remote(text: &str) -> Option<Remote> {
    let mut words = text.split_whitespace().peekable();
    let mut remote = Remote {
        name: words.next()?.to_owned(),
        ..Remote::default()
    };
    if let Some(addresses) = words.next_if(|word| !word.contains('=')) {
        remote.addresses = Addresses::parse(addresses)?.0;
    }
    if let Some(allow) = words.next() {
        let right = |word| RemoteRight::of_word(word).map(i32::from);
        remote.rights = allow
            .strip_prefix("allow=")?
            .split(',')
            .map(right)
            .collect::<Option<_>>()?;
    }
    normalise_remote(&mut remote, "").ok()?;
    words.next().is_none().then_some(remote)
}

impl Human for Remotes {
    const KIND: Kind = Kind::Remotes;

    fn parse(text: &str) -> Option<Self> {
        let entries = text.split(';').filter(|entry| !entry.trim().is_empty());
        let all: Vec<Remote> = entries.map(remote).collect::<Option<_>>()?;
        let is_first = |(at, one): (usize, &Remote)| all[..at].iter().all(|other| other.name != one.name);
        (all.len() <= REMOTES_MAX && all.iter().enumerate().all(is_first)).then_some(Self(all))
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
    fn links_are_read_and_printed_alike() {
        let text = "us us1:7414,[::1]:7414 allow=read,take-over; ap allow=mirror; za za1:7414; nz";
        let remotes = Remotes::parse(&format!("\n {text};\n")).expect("links");
        assert_eq!(remotes.show().as_deref(), Some(text));
        assert_eq!(remotes.0[0].addresses.len(), 2);
        for bad in [
            "us us1",
            "us us1:1 allow=all",
            "us allow=read us1:1",
            "us; us",
            "us=us1:7414",
            "us a:1 b:1",
        ] {
            assert_eq!(Remotes::parse(bad), None, "{bad}");
        }
    }
}
