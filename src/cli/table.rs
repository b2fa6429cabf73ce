//! Tables that fit the terminal without splitting a name, a number or an address.
//!
//! In a pipe or a file, a table has every column and exact times. In a terminal, times become ages and empty columns are
//! dropped. If the table is still too wide, minor columns are hidden, long text is wrapped at spaces, and the widest
//! columns move to lines below their row. As a last resort, each row becomes a list of names and values.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, IsTerminal as _};
use std::time::SystemTime;

use textwrap::WordSplitter;
use textwrap::core::display_width;

use super::output::printable_lines;

/// Cells up to this width are never wrapped, because they hold single values such as `2 of 3` or `1.5 KiB`.
const VALUE_WIDTH_MAX: usize = 16;
/// Text is not wrapped into a column narrower than this.
const TEXT_WIDTH_MIN: usize = 28;
const GAP: usize = 2;
/// The width of a terminal that does not report one.
const WIDTH_DEFAULT: usize = 80;

#[derive(Debug, Clone)]
struct Column {
    name: String,
    is_right_aligned: bool,
    /// The order in which columns are hidden, highest value first. A column with the value 0 is always shown.
    hide_rank: usize,
    cells: Vec<String>,
}

impl Column {
    fn full_width(&self) -> usize {
        self.cells
            .iter()
            .chain([&self.name])
            .map(|cell| display_width(cell))
            .max()
            .unwrap_or(0)
    }

    /// Returns the column's width when its long cells are wrapped.
    fn narrow_width(&self) -> usize {
        let words = self.cells.iter().flat_map(|cell| cell.split(' '));
        let longest_word = words.chain([self.name.as_str()]).map(display_width).max().unwrap_or(0);
        self.full_width().min(longest_word.max(TEXT_WIDTH_MIN))
    }

    fn pad(&self, text: &str, width: usize) -> String {
        let padding = " ".repeat(width.saturating_sub(display_width(text)));
        if self.is_right_aligned {
            padding + text
        } else {
            format!("{text}{padding}")
        }
    }
}

/// Created by [`output::table`](super::output::table), and printed with `Display`.
#[derive(Debug, Clone)]
pub(crate) struct Table {
    columns: Vec<Column>,
    rows: usize,
}

impl Table {
    pub(super) fn new(names: &[&str]) -> Self {
        let column = |marked: &&str| {
            let name = marked.trim_start_matches(['>', '?']);
            let marks = &marked[..marked.len() - name.len()];
            Column {
                name: name.to_owned(),
                is_right_aligned: marks.contains('>'),
                hide_rank: marks.matches('?').count(),
                cells: Vec::new(),
            }
        };
        Table {
            columns: names.iter().map(column).collect(),
            rows: 0,
        }
    }

    pub(super) fn add_row(&mut self, cells: impl IntoIterator<Item = impl Into<String>>) {
        let mut cells = cells.into_iter().map(Into::<String>::into);
        for column in &mut self.columns {
            column
                .cells
                .push(printable_lines(&cells.next().unwrap_or_default()).replace('\n', " "));
        }
        self.rows += 1;
    }

    fn fitted(&self, width: usize) -> Vec<String> {
        let mut columns = self.columns.clone();
        columns.retain(|column| self.rows == 0 || column.cells.iter().any(|cell| !cell.is_empty()));
        let now = SystemTime::now();
        for cell in columns.iter_mut().flat_map(|column| &mut column.cells) {
            *cell = shorten_times(cell, now);
        }
        let mut inline: Vec<&Column> = columns.iter().collect();
        let mut below: Vec<&Column> = Vec::new();
        loop {
            if let Some((shown, hidden)) = hide_minor(&inline, width) {
                let mut lines = self.grid(&shown, &below, width);
                if !hidden.is_empty() {
                    let note = format!("(not shown: {}; pipe to `cat` for all columns)", hidden.join(", "));
                    lines.extend(wrap(&note, width - 1).iter().map(|line| format!(" {line}")));
                }
                return lines;
            }
            // The first column identifies the row, so it stays.
            let movable =
                (1..inline.len()).filter(|i| inline[*i].full_width() > VALUE_WIDTH_MAX && inline[*i].hide_rank == 0);
            match movable.max_by_key(|i| inline[*i].full_width()) {
                Some(widest) => below.insert(0, inline.remove(widest)),
                None => return self.records(&columns, width),
            }
        }
    }

    /// Renders the header and the rows. The columns in `below` are printed as `name: value` lines under each row.
    fn grid(&self, columns: &[&Column], below: &[&Column], width: usize) -> Vec<String> {
        let mut spare = width.saturating_sub(narrow_width(columns));
        let widths: Vec<usize> = columns
            .iter()
            .map(|column| {
                let narrow = column.narrow_width();
                let extra = spare.min(column.full_width() - narrow);
                spare -= extra;
                narrow + extra
            })
            .collect();
        let line = |cells: Vec<&str>| {
            let cells = columns.iter().zip(&widths).zip(cells);
            let cells: Vec<_> = cells.map(|((column, width), cell)| column.pad(cell, *width)).collect();
            format!(" {}", cells.join(&" ".repeat(GAP)).trim_end())
        };
        let mut lines = vec![line(columns.iter().map(|column| column.name.as_str()).collect())];
        for row in 0..self.rows {
            let cells = columns.iter().zip(&widths);
            let cells: Vec<_> = cells.map(|(column, width)| wrap(&column.cells[row], *width)).collect();
            for index in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
                let parts = cells.iter().map(|cell| cell.get(index).map_or("", |part| &**part));
                lines.push(line(parts.collect()));
            }
            for column in below.iter().filter(|column| !column.cells[row].is_empty()) {
                let text = format!("{}: {}", column.name, column.cells[row]);
                lines.extend(
                    wrap(&text, width.saturating_sub(5))
                        .iter()
                        .map(|line| format!("     {line}")),
                );
            }
        }
        lines
    }

    /// Renders each row as a block of names and values, with an empty line between blocks.
    fn records(&self, columns: &[Column], width: usize) -> Vec<String> {
        let record = |row: usize| {
            let filled = columns.iter().filter(|column| !column.cells[row].is_empty());
            let values: Vec<_> = filled
                .map(|column| (column.name.as_str(), column.cells[row].clone()))
                .collect();
            pairs(&values, width)
        };
        let records: Vec<_> = (0..self.rows).map(record).collect();
        records.join("\n").lines().map(str::to_owned).collect()
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = match terminal_width() {
            Some(width) => self.fitted(width),
            None => self.grid(&self.columns.iter().collect::<Vec<_>>(), &[], usize::MAX),
        };
        f.write_str(&lines.join("\n"))
    }
}

/// The width of a line with these columns and long text wrapped, including the margin.
fn narrow_width(columns: &[&Column]) -> usize {
    let cells: usize = columns.iter().map(|column| column.narrow_width()).sum();
    1 + cells + GAP * columns.len().saturating_sub(1)
}

/// Hides optional columns, highest `hide_rank` first and then from the right, until the table fits in `width`. Returns
/// the visible columns and the names of the hidden ones, or `None` if the table still does not fit.
fn hide_minor<'a>(columns: &[&'a Column], width: usize) -> Option<(Vec<&'a Column>, Vec<&'a str>)> {
    let (mut shown, mut hidden) = (columns.to_vec(), Vec::new());
    while narrow_width(&shown) > width {
        let minor = (0..shown.len()).filter(|i| shown[*i].hide_rank > 0);
        let least = minor.max_by_key(|i| shown[*i].hide_rank)?;
        hidden.insert(0, shown.remove(least).name.as_str());
    }
    Some((shown, hidden))
}

/// Replaces a cell that is a timestamp by an age such as `5m ago`. Timestamps within longer text lose their fractional
/// seconds.
fn shorten_times(cell: &str, now: SystemTime) -> String {
    if let Ok(time) = humantime::parse_rfc3339(cell) {
        let span = |seconds: u64| match seconds {
            0..120 => format!("{seconds}s"),
            120..7_200 => format!("{}m", seconds / 60),
            7_200..172_800 => format!("{}h", seconds / 3_600),
            172_800.. => format!("{}d", seconds / 86_400),
        };
        return match now.duration_since(time) {
            Ok(age) => format!("{} ago", span(age.as_secs())),
            Err(ahead) => format!("in {}", span(ahead.duration().as_secs())),
        };
    }
    let words = cell.split(' ').map(|word| match humantime::parse_rfc3339(word) {
        Ok(time) => humantime::format_rfc3339_seconds(time).to_string(),
        Err(_) => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Wraps a line at spaces. A word that is wider than `width` stays whole.
pub(super) fn wrap(text: &str, width: usize) -> Vec<Cow<'_, str>> {
    let options = textwrap::Options::new(width)
        .break_words(false)
        .word_splitter(WordSplitter::NoHyphenation);
    textwrap::wrap(text, options)
}

/// Names and values, one pair per line, with the values aligned and wrapped to `width`.
pub(super) fn pairs(pairs: &[(&str, String)], width: usize) -> String {
    let names = pairs.iter().map(|(name, _)| display_width(name)).max().unwrap_or(0);
    let values = width.saturating_sub(names + GAP);
    let mut text = String::new();
    for (name, value) in pairs {
        let value = printable_lines(value);
        let lines: Vec<_> = value.split('\n').flat_map(|line| wrap(line, values)).collect();
        let value = lines.join(&format!("\n{:names$}  ", ""));
        text.push_str(&format!("{name:names$}  {value}\n"));
    }
    text
}

/// The number of columns of the standard output; `None` if it is not a terminal.
pub(super) fn terminal_width() -> Option<usize> {
    if !io::stdout().is_terminal() {
        return None;
    }
    let columns = rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| size.ws_col);
    Some(if columns == 0 { WIDTH_DEFAULT } else { columns.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_stay_whole() {
        assert_eq!(
            wrap("see eu-west-1.example:7411 or n2", 8),
            ["see", "eu-west-1.example:7411", "or n2"]
        );
        assert_eq!(wrap("", 8), [""]);
    }

    #[test]
    fn width_is_counted_in_terminal_cells() {
        assert_eq!(wrap("✅✅ ab", 6), ["✅✅", "ab"]);
        assert_eq!(wrap("ที่ ab", 4), ["ที่ ab"]);
    }
}
