//! Escapes text on its way to a terminal or a log.
//!
//! Control characters could move the cursor, and Unicode bidirectional controls could reorder a line. The programs print only through
//! [`outln!`](crate::outln) and [`errln!`](crate::errln), which escape both. Escaping twice changes nothing.

use std::borrow::Cow;

fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escaped<'a>(text: &'a str, kept: &str, escape: fn(char) -> String) -> Cow<'a, str> {
    let needs_escape = |c: char| is_unprintable(c) && !kept.contains(c);
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(text.chars().map(|c| if needs_escape(c) { escape(c) } else { c.to_string() }).collect())
}

/// Escapes text that must stay on one line, such as an object key, with sequences such as `\n` and `\u{202e}`.
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, "", |c| c.escape_default().to_string())
}

/// As [`printable`], but keeps line breaks and tabs.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escaped(text, "\n\t", |c| c.escape_default().to_string())
}

/// Escapes the characters that a JSON encoder leaves as they are. The document keeps its meaning.
pub fn printable_json(json: &str) -> Cow<'_, str> {
    escaped(json, "\n", |c| format!("\\u{:04x}", u32::from(c)))
}

/// Prints [`printable_lines`] on standard output. A closed pipe (`| head`) is not an error.
pub fn print(text: &str) {
    let _ = std::io::Write::write_all(&mut std::io::stdout(), printable_lines(text).as_bytes());
}

/// As [`print()`], on standard error.
pub fn eprint(text: &str) {
    let _ = std::io::Write::write_all(&mut std::io::stderr(), printable_lines(text).as_bytes());
}

/// As `println!`, with escaping. A closed pipe is not an error.
#[macro_export]
macro_rules! outln {
    ($($format:tt)+) => { $crate::terminal::print_line(&format!($($format)+)) };
}

/// As `eprintln!`, with escaping.
#[macro_export]
macro_rules! errln {
    ($($format:tt)+) => { $crate::terminal::eprint(&(format!($($format)+) + "\n")) };
}

#[doc(hidden)]
pub fn print_line(text: &str) {
    print(&format!("{text}\n"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn escaped_text_has_no_controls_and_json_keeps_its_meaning(text in "[\0-\u{ff}\u{202e}]{0,40}") {
            let (line, json) = (printable(&text), serde_json::to_string(&text).unwrap());
            let json = printable_json(&json);
            let is_safe = |text: &str| !text.contains(|c: char| c.is_control() || c == '\u{202e}');
            prop_assert!(is_safe(&line) && is_safe(&json));
            prop_assert_eq!(printable_lines(&line), &*line);
            prop_assert_eq!(&serde_json::from_str::<String>(&json).unwrap(), &text);
        }
    }
}
