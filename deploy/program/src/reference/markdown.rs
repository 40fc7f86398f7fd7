//! Builds Markdown pages out of plain text that may contain code spans.

/// A page under construction.
pub(super) struct Page(Vec<String>);

impl Page {
    /// Starts a page that is generated from `source`.
    pub(super) fn new(title: &str, source: &str) -> Self {
        Self(vec![
            format!("# {title}"),
            format!("Generated from {source} by `deploy/scripts/test.sh reference`. Do not edit this page."),
        ])
    }

    pub(super) fn heading(&mut self, level: usize, title: &str) {
        self.0.push(format!("{} {title}", "#".repeat(level)));
    }

    pub(super) fn paragraph(&mut self, markdown: &str) {
        if !markdown.is_empty() {
            self.0.push(markdown.to_owned());
        }
    }

    pub(super) fn code(&mut self, text: &str) {
        self.0.push(format!("```text\n{}\n```", text.trim_end()));
    }

    /// Adds a table, unless there are no rows.
    pub(super) fn table<const N: usize>(
        &mut self,
        header: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let line =
            |cells: [String; N]| format!("| {} |", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
        let rows: Vec<String> = rows.into_iter().map(line).collect();
        if !rows.is_empty() {
            let (header, rule) = (line(header.map(String::from)), line(["---"; N].map(String::from)));
            self.0.push(format!("{header}\n{rule}\n{}", rows.join("\n")));
        }
    }

    pub(super) fn finish(self) -> String {
        self.0.join("\n\n") + "\n"
    }
}

/// Joins the lines of plain text, and escapes what Markdown would interpret outside code spans.
pub(super) fn escape(text: &str) -> String {
    let (mut escaped, mut is_code) = (String::new(), false);
    for character in text.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        is_code ^= character == '`';
        if !is_code && "\\<*[".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// A link to a heading of the same page.
pub(super) fn link(text: &str, heading: &str) -> String {
    let anchor_chars = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    format!("[{text}](#{})", anchor_chars.collect::<String>().to_lowercase().replace(' ', "-"))
}

/// Each item as a code span, separated by commas.
pub(super) fn code_list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    items.into_iter().map(|item| format!("`{item}`")).collect::<Vec<_>>().join(", ")
}

/// Joins the parts that are not empty, ending each with a full stop.
pub(super) fn sentences(parts: impl IntoIterator<Item = String>) -> String {
    let parts = parts.into_iter().filter(|part| !part.is_empty());
    parts.map(|part| format!("{}.", part.trim_end_matches('.'))).collect::<Vec<_>>().join(" ")
}
