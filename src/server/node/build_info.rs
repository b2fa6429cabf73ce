//! The version and commit of the running binary.
//!
//! Only the binary crate reads the commit at compile time, so that a new commit does not recompile the libraries.

use std::sync::OnceLock;

const PACKAGE_VERSION: &str = env!("CARGO_PKG_VERSION");

static VERSION: OnceLock<String> = OnceLock::new();

/// Records the commit that the binary was built from. An empty commit is ignored.
pub fn set_commit(commit: &str) {
    if !commit.is_empty() {
        VERSION.get_or_init(|| format!("{PACKAGE_VERSION} ({commit})"));
    }
}

/// Returns the version, followed by the commit in parentheses if the commit is known.
pub fn version() -> &'static str {
    VERSION.get().map_or(PACKAGE_VERSION, String::as_str)
}
