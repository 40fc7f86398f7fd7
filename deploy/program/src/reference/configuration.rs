//! Generates the configuration reference page from the example files. Tests in `common` check that the examples' keys and defaults match the code.

use super::markdown::{Page, code_list, escape, sentences};
use anyhow::Context as _;

const STORAGE: &str = include_str!("../../../config/storage.example.toml");
const GATEWAY: &str = include_str!("../../../config/gateway.example.toml");
/// The group whose values are examples rather than defaults.
const REQUIRED: &str = "Required";

/// A key as the example file shows it.
struct Key {
    /// The key's name including its section, such as `log.level`.
    name: String,
    default: Option<String>,
    comment: String,
    examples: Vec<String>,
}

pub(super) fn page() -> anyhow::Result<String> {
    let source = "[storage.example.toml](../../config/storage.example.toml) and \
        [gateway.example.toml](../../config/gateway.example.toml)";
    let mut page = Page::new("Configuration reference", source);
    page.paragraph(
        "`log.level` means the key `level` in the section `[log]`. See [configuration](../configuration.md) for environment \
         variables, units and reloading.",
    );
    for (daemon, file) in [("Storage node", STORAGE), ("Gateway", GATEWAY)] {
        page.heading(2, daemon);
        // Each group of keys starts with a line `# ---- Title ----`.
        for group in file.split("\n# ---- ").skip(1) {
            let (title, text) = group.split_once('\n').context("an example file ends with a heading")?;
            let title = title.trim_end_matches(['-', ' ']);
            let (introduction, keys) = parse(text, title == REQUIRED);
            page.heading(3, title);
            page.paragraph(&escape(&introduction));
            page.table(["Key", "Default", "Description"], keys.into_iter().map(row));
        }
    }
    Ok(page.finish())
}

/// Parses one group of an example file into its introduction (the comments above TOML section headers) and its keys. A TOML section must
/// not span two groups.
fn parse(group: &str, is_required: bool) -> (String, Vec<Key>) {
    let (mut introduction, mut keys) = (String::new(), Vec::<Key>::new());
    let (mut section, mut comment) = (String::new(), String::new());
    // Puts each commented-out list on one line.
    for line in group.replace("\n#    ", " ").replace(",\n#]", " ]").lines() {
        if let Some(text) = line.strip_prefix("# ") {
            comment = format!("{comment} {text}");
        } else if line.starts_with('[') {
            section = format!("{}.", line.trim_matches(['[', ']']));
            introduction += &std::mem::take(&mut comment);
        } else if let Some((name, value)) = line.trim_start_matches('#').split_once(" = ") {
            let name = format!("{section}{name}");
            let mut key = keys.pop_if(|last| last.name == name).unwrap_or(Key {
                name,
                default: None,
                comment: String::new(),
                examples: Vec::new(),
            });
            key.comment += &std::mem::take(&mut comment);
            if is_required || line.starts_with('#') {
                key.examples.push(value.to_owned());
            } else {
                key.default = Some(value.to_owned());
            }
            keys.push(key);
        }
    }
    (introduction, keys)
}

fn row(key: Key) -> [String; 3] {
    let examples = key.examples.iter().map(|example| format!("Example: `{example}`"));
    let description = sentences(std::iter::once(escape(&key.comment)).chain(examples));
    [format!("`{}`", key.name), code_list(key.default), description]
}
