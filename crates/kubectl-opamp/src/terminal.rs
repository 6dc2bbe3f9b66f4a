//! Writes all output. Agents choose their attributes and error texts, so every line is escaped.

use std::{
    fmt,
    io::{self, IsTerminal as _, Write as _},
};

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use unicode_width::UnicodeWidthStr as _;

pub(crate) const PLAIN: Style = Style::new();
pub(crate) const BOLD: Style = Style::new().bold();
pub(crate) const GREEN: Style = AnsiColor::Green.on_default();
pub(crate) const YELLOW: Style = AnsiColor::Yellow.on_default();
pub(crate) const RED: Style = AnsiColor::Red.on_default();

/// Lines without control characters.
#[derive(Default, PartialEq)]
pub(crate) struct Page(Vec<(Style, String)>);

impl Page {
    pub fn line(&mut self, text: impl AsRef<str>) {
        self.styled(PLAIN, text);
    }

    pub fn styled(&mut self, style: Style, text: impl AsRef<str>) {
        self.0.push((style, escape(text.as_ref())));
    }

    /// Adds a line with a label, unless the text is empty.
    pub fn field(&mut self, label: &str, text: impl AsRef<str>) {
        if !text.as_ref().is_empty() {
            self.line(format!("{label:<12}{}", text.as_ref()));
        }
    }

    pub fn print(&self) -> io::Result<()> {
        self.print_after("")
    }

    /// Uses one write, so that a live view does not flicker.
    fn print_after(&self, cursor_movement: &str) -> io::Result<()> {
        let colors = AutoStream::choice(&io::stdout()) != ColorChoice::Never;
        let text = if colors { format!("{cursor_movement}{self:#}") } else { format!("{cursor_movement}{self}") };
        io::stdout().write_all(text.as_bytes())
    }

    /// Replaces this page, which was the last output. In a pipe, appends the next page instead.
    pub fn redraw(&mut self, next: Self) -> io::Result<()> {
        if *self == next {
            return Ok(());
        }
        match terminal_size::terminal_size().filter(|_| is_interactive()) {
            _ if self.0.is_empty() => next.print()?,
            Some((width, _)) => next.print_after(&format!("\x1b[{}F\x1b[J", self.rows(width.0.into())))?,
            None => next.print_after("\n")?,
        }
        *self = next;
        Ok(())
    }

    fn rows(&self, width: usize) -> usize {
        self.0.iter().map(|(_, line)| line.width().div_ceil(width).max(1)).sum()
    }
}

impl<T: AsRef<str>> FromIterator<T> for Page {
    fn from_iter<I: IntoIterator<Item = T>>(lines: I) -> Self {
        Self(lines.into_iter().map(|line| (PLAIN, escape(line.as_ref()))).collect())
    }
}

impl fmt::Display for Page {
    /// The alternate form has colors.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(style, line)| {
            let style = if formatter.alternate() { *style } else { PLAIN };
            writeln!(formatter, "{style}{line}{style:#}")
        })
    }
}

pub(crate) fn is_interactive() -> bool {
    io::stdout().is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// Prints one line.
pub(crate) fn say(text: &str) -> io::Result<()> {
    Page::from_iter([text]).print()
}

/// Prints one line to standard error.
pub(crate) fn note(text: &str) {
    // If writing to standard error fails, the error cannot be reported.
    let _ = writeln!(io::stderr(), "{}", escape(text));
}

/// Prints the error that ends the program.
pub(crate) fn report(error: &anyhow::Error) {
    // A reader such as `head` has closed the pipe.
    if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        return;
    }
    let mut parts = vec!["error".to_owned()];
    for cause in error.chain() {
        // kube repeats each cause in its messages, and adds the whole response.
        match cause.downcast_ref::<kube::Error>() {
            Some(kube::Error::Api(status)) => parts.push(status.message.trim().to_owned()),
            Some(_) => parts.push(format!("the request to the API server failed: {}", error.root_cause())),
            None => {
                parts.push(cause.to_string());
                continue;
            }
        }
        break;
    }
    note(&parts.join(": "));
}

/// Returns the lines of a table, beginning with the header.
pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Vec<String> {
    let rows: Vec<_> = [header.map(escape)].into_iter().chain(rows.map(|row| row.map(|cell| escape(&cell)))).collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].width()).max().unwrap_or_default());
    let align = |row: &[String; N]| {
        let cells: Vec<_> =
            row.iter().zip(widths).map(|(cell, width)| cell.clone() + &" ".repeat(width - cell.width())).collect();
        cells.join("   ").trim_end().to_owned()
    };
    rows.iter().map(align).collect()
}

/// Returns a number with a noun in the singular or plural.
pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Escapes control characters, and the characters that separate lines or change the direction of text.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        let changes_layout = matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if character.is_control() || changes_layout {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_stay_aligned_after_wide_characters() {
        // Each of these two characters takes two columns of a terminal.
        let rows = [["東京".into(), "up".into()], ["Paris".into(), "down".into()]];
        assert_eq!(table(["HOST", "STATE"], rows.into_iter()), ["HOST    STATE", "東京    up", "Paris   down"]);
    }

    #[test]
    fn text_cannot_move_the_cursor_or_begin_a_line() {
        let mut page = Page::default();
        page.line("ä\x1b[2J\r\n\u{9b}\u{202e}\x7f");
        assert_eq!(page.to_string(), "ä\\u{1b}[2J\\r\\n\\u{9b}\\u{202e}\\u{7f}\n");
    }

    #[test]
    fn columns_are_as_wide_as_the_escaped_text() {
        assert_eq!(table(["A", "B"], [["ä\n".into(), "x".into()]].into_iter()), ["A     B", "ä\\n   x"]);
    }

    #[test]
    fn live_view_counts_empty_and_wrapped_lines() {
        assert_eq!(Page::from_iter(["", "1234", "12345"]).rows(4), 1 + 1 + 2);
    }
}
