//! Generates the man pages from the clap definitions.

use std::path::Path;

use clap::Command;
use clap_mangen::Man;

use super::connect::env;
use super::failure::Failure;
use super::scheduled::now_us;
use super::units::show_time_s;

/// Roff requests that turn off justification and hyphenation, which would split flags and leave gaps in the synopsis.
const LAYOUT: &str = ".ds AD l\n.ad l\n.nr HY 0\n.nh\n";

/// Writes `mainstem.1`, and a page such as `mainstem-stream-create.1` for each subcommand.
pub(super) fn write_pages(tree: Command, directory: &Path) -> Result<(), Failure> {
    // Package builds set SOURCE_DATE_EPOCH to make their output reproducible.
    let time_us = match env("SOURCE_DATE_EPOCH") {
        Some(seconds) => {
            let invalid = |_| Failure::usage("SOURCE_DATE_EPOCH must be a Unix time in seconds");
            u64::from(seconds.parse::<u32>().map_err(invalid)?) * 1_000_000
        }
        None => now_us(),
    };
    let time = show_time_s(time_us);
    let date = time.split('T').next().unwrap_or_default();
    let mut tree = tree.disable_help_subcommand(true);
    tree.build();
    let written = std::fs::create_dir_all(directory).and_then(|()| write_page(&tree, date, directory));
    written.map_err(|e| Failure::from(e).context(format!("cannot write to {}", directory.display())))
}

fn write_page(command: &Command, date: &str, directory: &Path) -> std::io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    let page = Man::new(command.clone())
        .title(name.to_uppercase())
        .date(date)
        .source(concat!("Mainstem ", env!("CARGO_PKG_VERSION")))
        .manual("Mainstem Manual");
    let mut roff = Vec::new();
    page.render(&mut roff)?;
    let roff = String::from_utf8_lossy(&roff).replacen(".SH NAME\n", &format!("{LAYOUT}.SH NAME\n"), 1);
    std::fs::write(directory.join(page.get_filename()), roff)?;
    let mut subcommands = command.get_subcommands().filter(|command| !command.is_hide_set());
    subcommands.try_for_each(|command| write_page(command, date, directory))
}
