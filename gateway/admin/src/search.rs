//! The `search` parameter: finds the one key, token or bucket that matches a search string.

use super::{AdminError, AdminResult};

/// The maximum number of candidates listed in an error.
const MAX_LISTED: usize = 20;

/// Finds an item by its id, else by its name, else by the start of its id or a part of its name. `kind` names the items in errors,
/// such as "tokens". Several matches of equal rank are an error, because the caller may be about to delete the result.
pub(super) fn find_one<'a, T>(
    kind: &str,
    text: &str,
    items: &'a [T],
    id_and_name: impl Fn(&T) -> (String, String),
) -> AdminResult<Option<&'a T>> {
    if text.is_empty() {
        return Err(AdminError::bad_request("the search text is empty: give a name or an id"));
    }
    let rank = |(id, name): &(String, String)| {
        [id == text, name == text, id.starts_with(text) || name.contains(text)]
            .iter()
            .position(|is_match| *is_match)
    };
    let best = items.iter().filter_map(|item| rank(&id_and_name(item))).min();
    let found: Vec<&T> =
        items.iter().filter(|item| best.is_some() && rank(&id_and_name(item)) == best).collect();
    if found.len() > 1 {
        return Err(ambiguous(kind, text, found.into_iter().map(id_and_name).collect()));
    }
    Ok(found.first().copied())
}

/// Builds the error for an ambiguous search `text`, listing the ids and names that it matches.
pub(super) fn ambiguous(kind: &str, text: &str, found: Vec<(String, String)>) -> AdminError {
    let count = found.len();
    let label = |(id, name): (String, String)| if name.is_empty() { id } else { format!("{id} ({name})") };
    let listed = found.into_iter().take(MAX_LISTED).map(label).collect::<Vec<_>>().join(", ");
    let ellipsis = if count > MAX_LISTED { ", …" } else { "" };
    AdminError::bad_request(format!(
        "`{text}` is ambiguous: it matches {count} {kind}. Use one of these ids: {listed}{ellipsis}"
    ))
}
