//! Text and aligned columns for people.

use std::borrow::Cow;

/// Text of others as a terminal may get it: what would move the cursor, or turn the direction of writing, is spelled out.
pub fn shown(text: &str) -> Cow<'_, str> {
    let acts = |c: char| {
        c.is_control()
            || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(acts) {
        return Cow::Borrowed(text);
    }
    let spell = |c: char| if acts(c) { c.escape_default().to_string() } else { c.to_string() };
    Cow::Owned(text.chars().map(spell).collect())
}

/// One word of a line for a shell.
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Rows under a head; columns are as wide as their widest cell.
pub struct Table {
    right: Vec<bool>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with these columns; those whose head starts with `>` are aligned right.
    pub fn new(head: &[&str]) -> Self {
        let right = head.iter().map(|name| name.starts_with('>')).collect();
        let names = head.iter().map(|name| name.trim_start_matches('>').to_owned()).collect();
        Self { right, rows: vec![names] }
    }

    /// Adds a row; missing cells are empty.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().map(|cell| shown(&cell).into_owned()).collect());
    }

    /// The table as text, or `message` if it has no rows.
    pub fn or_if_empty(&self, message: &str) -> String {
        if self.is_empty() { message.to_owned() } else { self.to_string() }
    }

    /// Whether there are no rows under the head.
    pub fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }
}

impl std::fmt::Display for Table {
    /// One line for each row, each ended.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let width = |column: usize| {
            self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
        };
        let widths: Vec<usize> = (0..self.right.len()).map(|column| width(column).unwrap_or(0)).collect();
        for row in &self.rows {
            let pad = |(column, &width): (usize, &usize)| {
                let cell = row.get(column).map_or("", String::as_str);
                let spaces = " ".repeat(width.saturating_sub(cell.chars().count()));
                if self.right[column] { spaces + cell } else { format!("{cell}{spaces}") }
            };
            let cells: Vec<String> = widths.iter().enumerate().map(pad).collect();
            writeln!(f, "{}", cells.join("  ").trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_others_wrote_stays_text() {
        let mut table = Table::new(&["Name"]);
        table.row(["a\u{1b}[2J\nb\u{202e}".to_owned()]);
        assert_eq!(table.to_string(), "Name\na\\u{1b}[2J\\nb\\u{202e}\n");
        assert_eq!(shown("Grüße 🦀"), "Grüße 🦀");
        assert_eq!(quoted("a'; rm b"), r"'a'\''; rm b'");
    }

    #[test]
    fn columns_are_aligned_and_lines_have_no_trailing_space() {
        let mut table = Table::new(&["Name", ">Size", "Note"]);
        assert!(table.is_empty());
        table.row(["é".to_owned(), "10".to_owned(), "x".to_owned()]);
        table.row(["longer".to_owned(), "9".to_owned()]);
        let text = table.to_string();
        assert_eq!(text, "Name    Size  Note\né         10  x\nlonger     9\n");
    }
}
