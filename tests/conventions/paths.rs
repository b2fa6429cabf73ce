//! Checks that the repository paths named in Markdown files and comments exist.

use std::path::Path;
use std::process::Command;

use super::docs_sync::root;

const TOP_LEVEL_DIRS: [&str; 4] = ["src/", "tests/", "docs/", "proto/"];

/// Returns the tracked files, or `None` outside a Git checkout, such as in a source archive.
fn tracked_files() -> Option<Vec<String>> {
    let output = Command::new("git").arg("ls-files").current_dir(root()).output().ok()?;
    let listing = String::from_utf8(output.stdout).unwrap();
    let files: Vec<_> = listing.lines().map(str::to_owned).collect();
    (output.status.success() && !files.is_empty()).then_some(files)
}

/// Returns the part of a line that is prose: all of it in Markdown, and otherwise a whole-line comment.
fn prose<'a>(file: &str, line: &'a str) -> Option<&'a str> {
    match Path::new(file).extension()?.to_str()? {
        "md" => Some(line),
        "rs" | "proto" => line.trim_start().strip_prefix("//"),
        "py" | "sh" | "toml" | "yml" | "service" => line.trim_start().strip_prefix('#'),
        _ => None,
    }
}

/// Returns the paths in a text. A pattern such as `tests/*.rs` or `src/{a,b}` is reduced to its directory.
fn paths_in(text: &str) -> impl Iterator<Item = &str> {
    const PATTERN: [char; 4] = ['*', '{', '<', '…'];
    text.split(|c: char| !(c.is_alphanumeric() || "/._-".contains(c) || PATTERN.contains(&c)))
        .filter(|word| TOP_LEVEL_DIRS.iter().any(|dir| word.starts_with(dir)))
        .map(|word| match word.split_once(PATTERN) {
            Some((literal, _)) => literal.rsplit_once('/').map_or(literal, |(dir, _)| dir),
            None => word.trim_end_matches('.'),
        })
}

#[test]
fn named_paths_exist() {
    let Some(files) = tracked_files() else {
        eprintln!("SKIPPED: not a Git checkout");
        return;
    };
    let mut missing = Vec::new();
    // The changelog describes earlier releases, whose files may have moved since.
    for file in files.iter().filter(|file| *file != "CHANGELOG.md") {
        let path = root().join(file);
        let Ok(text) = std::fs::read_to_string(&path) else {
            continue;
        };
        // A nested package, such as the Python client, names paths relative to its own root.
        let bases: Vec<_> = path.ancestors().take_while(|dir| dir.starts_with(root())).collect();
        for (number, line) in (1..).zip(text.lines()) {
            for named in prose(file, line).into_iter().flat_map(paths_in) {
                if !bases.iter().any(|base| base.join(named).exists()) {
                    missing.push(format!("{file}:{number}: {named}"));
                }
            }
        }
    }
    assert!(missing.is_empty(), "these paths do not exist:\n{}", missing.join("\n"));
}

#[test]
fn paths_are_extracted_from_prose() {
    let text = "See `src/a.rs`, [b](docs/b.md#c), tests/d/*.rs and proto/e. Not https://x.org/docs/f or mysrc/g.";
    let found: Vec<_> = paths_in(text).collect();
    assert_eq!(found, ["src/a.rs", "docs/b.md", "tests/d", "proto/e"]);
}
