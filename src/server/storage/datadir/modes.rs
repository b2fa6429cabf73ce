//! Keeps other local users out of a data directory, whose files hold messages and secrets.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const GROUP_AND_OTHERS: u32 = 0o077;

/// Withdraws all access of the group and of other users from the directory and from its entries.
///
/// The entries matter if the directory is the root of a volume that another user owns, as in Kubernetes, or if an entry
/// is a link to another disk.
pub(crate) fn make_private(dir: &Path) -> io::Result<()> {
    restrict(dir)?;
    fs::read_dir(dir)?.try_for_each(|entry| restrict(&entry?.path()))
}

fn restrict(path: &Path) -> io::Result<()> {
    let restricted = fs::metadata(path).and_then(|metadata| match metadata.permissions().mode() {
        mode if mode & GROUP_AND_OTHERS == 0 => Ok(()),
        mode => fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS)),
    });
    match restricted {
        // The node has not written a path that another user owns, and a broken link exposes nothing.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) => Ok(()),
        restricted => restricted,
    }
}
