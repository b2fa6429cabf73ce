//! The versions of the protocol between clusters. Each side names the oldest and the newest one that it speaks.

pub(super) const OLDEST: u32 = 1;
pub(super) const NEWEST: u32 = 1;

/// Checks that another cluster, which speaks these versions, has one in common with this one. The text is for both sides.
pub(super) fn check((own, other): (&str, &str), (oldest, newest): (u32, u32)) -> Result<(), String> {
    if oldest <= NEWEST && newest >= OLDEST {
        return Ok(());
    }
    let older = if newest < OLDEST { other } else { own };
    Err(format!(
        "{own:?} speaks versions {OLDEST} to {NEWEST} of the protocol between clusters, and {other:?} {oldest} to {newest}: upgrade \
         {older:?}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_that_is_too_old_is_named() {
        let with = |versions| check(("eu", "us"), versions);
        assert_eq!((with((0, NEWEST)), with((NEWEST, NEWEST + 3))), (Ok(()), Ok(())));
        assert!(with((0, OLDEST - 1)).is_err_and(|why| why.ends_with("upgrade \"us\"")));
        assert!(with((NEWEST + 1, NEWEST + 2)).is_err_and(|why| why.ends_with("upgrade \"eu\"")));
    }
}
