//! Abbreviates long lists in human-readable messages.

use std::fmt::Display;

/// Joins the first `max` items and counts the rest, as in "a, b and 7 more".
pub fn abbreviate_list<T: Display>(all: impl ExactSizeIterator<Item = T>, max: usize) -> String {
    let more = all.len().saturating_sub(max);
    let first: Vec<String> = all.take(max).map(|one| one.to_string()).collect();
    match more {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_items_are_counted() {
        let all: Vec<_> = (1..=10).map(|n| format!("g{n}")).collect();
        assert_eq!(abbreviate_list(all[..2].iter(), 8), "g1, g2");
        assert_eq!(abbreviate_list(all[..8].iter(), 8), "g1, g2, g3, g4, g5, g6, g7, g8");
        assert_eq!(
            abbreviate_list(all.iter(), 8),
            "g1, g2, g3, g4, g5, g6, g7, g8 and 2 more"
        );
        let subjects: Vec<String> = (1..=64).map(|n| format!("s{n}.>")).collect();
        assert_eq!(abbreviate_list(subjects[..5].iter(), 5), "s1.>, s2.>, s3.>, s4.>, s5.>");
        assert_eq!(
            abbreviate_list(subjects.iter(), 5),
            "s1.>, s2.>, s3.>, s4.>, s5.> and 59 more"
        );
    }
}
