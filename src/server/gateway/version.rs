//! Version negotiation for the protocol between clusters. Each side announces the oldest and newest version that it
//! supports.

pub(super) const OLDEST: u32 = 1;
pub(super) const NEWEST: u32 = 1;

/// Checks that another cluster's version range overlaps this one's. The error names both clusters, because both sides
/// display it.
pub(super) fn check((own, other): (&str, &str), (oldest, newest): (u32, u32)) -> Result<(), String> {
    if oldest <= NEWEST && newest >= OLDEST {
        return Ok(());
    }
    let older = if newest < OLDEST { other } else { own };
    Err(format!(
        "{own:?} supports versions {OLDEST} to {NEWEST} of the protocol between clusters, and {other:?} supports \
         {oldest} to {newest}: upgrade {older:?}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_outdated_cluster() {
        let with = |versions| check(("eu", "us"), versions);
        assert_eq!((with((0, NEWEST)), with((NEWEST, NEWEST + 3))), (Ok(()), Ok(())));
        assert!(with((0, OLDEST - 1)).is_err_and(|why| why.ends_with("upgrade \"us\"")));
        assert!(with((NEWEST + 1, NEWEST + 2)).is_err_and(|why| why.ends_with("upgrade \"eu\"")));
    }
}
