//! The `clock-past` file, which lists the ranges of timestamps that are known or suspected to be too early.
//!
//! The file is written only if such ranges exist. It prevents recent messages from being treated as old after a
//! restart, even if the operator tells the node to trust its wall clock.

use std::path::Path;

use super::identity::{self, TextFault};
use crate::base::clock::{Correction, Corrections};

const NAME: &str = "clock-past";

/// Loads the file. Returns an empty value if the file is missing or corrupt; corruption is logged.
pub fn load_past(dir: &Path) -> Corrections {
    let parsed = match identity::read_text(dir, NAME) {
        Ok(None) => return Corrections::default(),
        Ok(Some(text)) => text.and_then(|text| parse(&text)).map_err(|fault| format!("{fault:?}")),
        Err(error) => Err(error.to_string()),
    };
    parsed.unwrap_or_else(|error| {
        tracing::warn!(
            error,
            "cannot read the clock-past file; message ages will be computed from uncorrected timestamps"
        );
        Corrections::default()
    })
}

/// Replaces the file atomically. Blocks on disk I/O.
pub fn store_past(dir: &Path, past: &Corrections) -> std::io::Result<()> {
    identity::write_atomically(dir, NAME, &to_text(past))
}

fn to_text(past: &Corrections) -> String {
    let mut text = "mainstem-clock-past 1\n".to_owned();
    let doubt = past.suspected.iter().map(|shift| ("doubt".to_owned(), shift));
    let own = past.own.iter().map(|shift| ("shift".to_owned(), shift));
    let others = past.peers.iter();
    let others = others.flat_map(|(node, shifts)| shifts.iter().map(move |shift| (format!("node-{node}"), shift)));
    for (name, shift) in doubt.chain(own).chain(others) {
        text.push_str(&format!(
            "{name} {} {} {}\n",
            shift.from_us, shift.until_us, shift.by_us
        ));
    }
    identity::seal(text)
}

fn parse(text: &str) -> Result<Corrections, TextFault> {
    let body = identity::unseal(text)?;
    let bad = || TextFault::Bad("unexpected file format".into());
    let mut lines = body.lines();
    let version = lines.next().and_then(|line| line.strip_prefix("mainstem-clock-past "));
    let version: u32 = version.and_then(|version| version.parse().ok()).ok_or_else(bad)?;
    if version > 1 {
        return Err(TextFault::Newer(version));
    }
    let mut past = Corrections::default();
    for line in lines {
        let (name, numbers) = line.split_once(' ').ok_or_else(bad)?;
        let numbers: Result<Vec<u64>, _> = numbers.split(' ').map(str::parse).collect();
        let &[from_us, until_us, by_us] = numbers.map_err(|_| bad())?.as_slice() else {
            return Err(bad());
        };
        let shift = Correction {
            from_us,
            until_us,
            by_us,
        };
        match name {
            "doubt" => past.suspected = Some(shift),
            "shift" => past.own.push(shift),
            other => {
                let node = other.strip_prefix("node-").and_then(|node| node.parse().ok());
                past.peers.entry(node.ok_or_else(bad)?).or_default().push(shift);
            }
        }
    }
    Ok(past)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_ignores_corrupt_file() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(load_past(dir.path()), Corrections::default());
        let shift = |n| Correction {
            from_us: n,
            until_us: n + 1,
            by_us: u64::MAX - n,
        };
        for past in [
            Corrections::default(),
            Corrections {
                suspected: Some(shift(7)),
                own: vec![shift(0), shift(3)],
                peers: [(3, vec![shift(1)]), (4, vec![shift(9), shift(2)])].into(),
            },
        ] {
            store_past(dir.path(), &past).expect("written");
            assert_eq!(load_past(dir.path()), past);
        }
        let file = dir.path().join(NAME);
        let text = std::fs::read_to_string(&file).expect("there");
        std::fs::write(&file, text.replace("doubt 7", "doubt 8")).expect("written");
        assert_eq!(load_past(dir.path()), Corrections::default());
    }
}
