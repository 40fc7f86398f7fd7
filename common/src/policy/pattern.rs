//! Policy patterns with wildcards and variables: `home/${aws:username}/*`.

use super::condition_key::ConditionKey;
use super::evaluation::Evaluation;

/// Longest pattern after its variables are replaced, in characters. A longer one exhausts the evaluation budget.
const MAX_RESOLVED: usize = super::MAX_POLICY;

/// Replaces wildcards in sample keys. It is a noncharacter, so no sensible policy contains it.
pub(super) const WILDCARD_SAMPLE: char = '\u{fdd0}';

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Pattern(Vec<Piece>);

#[derive(Clone, Debug, PartialEq)]
enum Piece {
    Char(char),
    /// `?`
    AnyChar,
    /// `*`
    Star,
    /// `${…}`, with the default value for requests that lack the key.
    Variable(ConditionKey, Option<String>),
}

impl Pattern {
    /// A pattern with wildcards and without variables.
    pub(super) fn plain(text: &str) -> Self {
        let piece = |c| match c {
            '?' => Piece::AnyChar,
            '*' => Piece::Star,
            c => Piece::Char(c),
        };
        Self(text.chars().map(piece).collect())
    }

    /// A literal pattern, without wildcards or variables.
    pub(super) fn exact(text: &str) -> Self {
        Self(text.chars().map(Piece::Char).collect())
    }

    /// Parses a pattern with variables, and with wildcards if `wildcards`. The error says what is wrong.
    pub(super) fn parse(text: &str, wildcards: bool) -> Result<Self, String> {
        let parse_part = |text| if wildcards { Self::plain(text) } else { Self::exact(text) };
        let (mut pieces, mut rest) = (Vec::new(), text);
        while let Some((before, after)) = rest.split_once("${") {
            pieces.extend(parse_part(before).0);
            let (inside, after) =
                after.split_once('}').ok_or_else(|| format!("`${{{after}` has no closing bracket"))?;
            pieces.push(variable(inside)?);
            rest = after;
        }
        pieces.extend(parse_part(rest).0);
        Ok(Self(pieces))
    }

    /// Whether `text` matches, with variables resolved from the request.
    pub(super) fn matches(&self, text: &str, request: &Evaluation<'_>) -> bool {
        self.resolved(request)
            .is_some_and(|pieces| matches(&pieces, text, |a, b| a == b, || request.spend(1)))
    }

    /// Like `matches`, but case-insensitive.
    pub(super) fn matches_ignore_case(&self, text: &str, request: &Evaluation<'_>) -> bool {
        let same = |a: char, b: char| a == b || a.to_lowercase().eq(b.to_lowercase());
        self.resolved(request).is_some_and(|pieces| matches(&pieces, text, same, || request.spend(1)))
    }

    /// A case-insensitive match that uses no evaluation budget. Only for patterns without variables, against short text (action or bucket names).
    pub(super) fn matches_name(&self, text: &str) -> bool {
        matches(&self.0, text, |a, b| a.eq_ignore_ascii_case(&b), || true)
    }

    /// Whether the pattern begins with the literal text `start`, ignoring case.
    pub(super) fn starts_with(&self, start: &str) -> bool {
        let mut pieces = self.0.iter();
        start.chars().all(|c| matches!(pieces.next(), Some(Piece::Char(own)) if own.eq_ignore_ascii_case(&c)))
    }

    /// Whether the pattern can match a path under `folder`, as `bucket/*` does for `bucket`.
    pub(super) fn may_match_below(&self, folder: &str) -> bool {
        let folder: Vec<char> = folder.chars().chain(['/']).collect();
        let mut seen = 0;
        for piece in &self.0 {
            match piece {
                _ if seen == folder.len() => return true,
                // A wildcard or variable could match the entire remainder.
                Piece::Star | Piece::Variable(..) => return true,
                Piece::AnyChar => seen += 1,
                Piece::Char(c) if *c == folder[seen] => seen += 1,
                Piece::Char(_) => return false,
            }
        }
        false
    }

    pub(super) fn is_everything(&self) -> bool {
        self.0.iter().all(|piece| *piece == Piece::Star)
    }

    pub(super) fn variables(&self) -> impl Iterator<Item = &ConditionKey> {
        self.0.iter().filter_map(|piece| if let Piece::Variable(key, _) = piece { Some(key) } else { None })
    }

    /// The pattern with its variables replaced. `None` if the request lacks one.
    pub(super) fn with_values(&self, request: &Evaluation<'_>) -> Option<Self> {
        self.resolved(request).map(|pieces| Self(pieces.into_owned()))
    }

    /// Converts this resource pattern into a pattern for object keys in `bucket`. `None` if it cannot match any.
    pub(super) fn below(&self, bucket: &str) -> Option<Self> {
        let mut rest = &self.0[..];
        for expected in bucket.chars().chain(['/']) {
            match rest.split_first()? {
                (Piece::Star, _) => break,
                (Piece::Char(c), _) if *c != expected => return None,
                (_, tail) => rest = tail,
            }
        }
        Some(Self(rest.to_vec()))
    }

    /// Replaces this pattern's trailing `*` with `other`, which must begin with `*`. Any text that matches the result matches both patterns.
    pub(super) fn narrowed(&self, other: &Self) -> Option<Self> {
        let (Piece::Star, start) = self.0.split_last()? else { return None };
        (other.0.first() == Some(&Piece::Star)).then(|| Self([start, &other.0].concat()))
    }

    /// For a pattern without variables: its source text, and a sample string that matches it.
    pub(super) fn text_and_sample(&self) -> (String, String) {
        let both = |piece: &Piece| match piece {
            Piece::Char(c) => (*c, *c),
            Piece::AnyChar => ('?', WILDCARD_SAMPLE),
            Piece::Star | Piece::Variable(..) => ('*', WILDCARD_SAMPLE),
        };
        self.0.iter().map(both).unzip()
    }

    /// Substitutes the request's values for the variables. Returns `None` if one is missing, in which case nothing matches.
    fn resolved(&self, request: &Evaluation<'_>) -> Option<std::borrow::Cow<'_, [Piece]>> {
        if !self.0.iter().any(|piece| matches!(piece, Piece::Variable(..))) {
            return Some((&self.0[..]).into());
        }
        let mut pieces = Vec::with_capacity(self.0.len());
        for piece in &self.0 {
            match piece {
                Piece::Variable(key, fallback) => {
                    let value = request.values(key).into_iter().next().or_else(|| fallback.clone())?;
                    if pieces.len() + value.len() > MAX_RESOLVED {
                        request.spend(usize::MAX);
                        return None;
                    }
                    // A `*` in a substituted value is literal.
                    pieces.extend(value.chars().map(Piece::Char));
                }
                other => pieces.push(other.clone()),
            }
        }
        Some(pieces.into())
    }
}

fn variable(inside: &str) -> Result<Piece, String> {
    if let "*" | "?" | "$" = inside {
        return Ok(Piece::Char(inside.chars().next().unwrap_or_default()));
    }
    let (name, fallback) = match inside.split_once(',') {
        Some((name, fallback)) => {
            let text = fallback.trim().strip_prefix('\'').and_then(|text| text.strip_suffix('\''));
            let text =
                text.ok_or_else(|| format!("the default value of `{name}` must be in single quotes"))?;
            (name, Some(text.to_owned()))
        }
        None => (inside, None),
    };
    let key = ConditionKey::find(name.trim()).ok_or_else(|| format!("unknown variable `{name}`"))?;
    Ok(Piece::Variable(key, fallback))
}

/// Matches `text` against a wildcard pattern. It backtracks only to the last `*`, because retrying earlier ones cannot help. `step` is
/// called before each comparison, and the match fails if it returns `false`.
fn matches(
    pattern: &[Piece],
    text: &str,
    same: impl Fn(char, char) -> bool,
    step: impl Fn() -> bool,
) -> bool {
    let (mut at, mut rest) = (0, text.chars());
    let mut last_star = None;
    while let Some(next) = rest.clone().next() {
        if !step() {
            return false;
        }
        match pattern.get(at) {
            Some(Piece::Star) if at + 1 == pattern.len() => return true,
            Some(Piece::Star) => {
                at += 1;
                last_star = Some((at, rest.clone()));
                continue;
            }
            Some(Piece::AnyChar) => {}
            Some(Piece::Char(c)) if same(*c, next) => {}
            _ => {
                let Some((after, from)) = &mut last_star else { return false };
                from.next();
                (at, rest) = (*after, from.clone());
                continue;
            }
        }
        at += 1;
        rest.next();
    }
    pattern[at..].iter().all(|piece| *piece == Piece::Star)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{MAX_STEPS, PolicyContext};

    struct UserContext(&'static str);

    impl PolicyContext for UserContext {
        fn values(&self, key: &ConditionKey) -> Vec<String> {
            if *key == ConditionKey::Username { vec![self.0.to_owned()] } else { Vec::new() }
        }
    }

    #[test]
    fn wildcards() {
        for (pattern, text, expected) in [
            ("", "", true),
            ("", "a", false),
            ("*", "", true),
            ("a*", "a/b/c", true),
            ("*c", "abcabc", true),
            ("a*b*c", "a-b-b-d-c", true),
            ("a*b*c", "a-b-b-d", false),
            ("?b", "äb", true),
            ("?", "", false),
            ("a?", "a", false),
            ("*aab", "aaaaaaab", true),
            ("a**", "a", true),
            ("A", "a", false),
        ] {
            assert_eq!(
                Pattern::plain(pattern).matches(text, &Evaluation::new(&UserContext(""), MAX_STEPS)),
                expected,
                "{pattern} {text}"
            );
        }
        assert!(!Pattern::exact("a*").matches("ab", &Evaluation::new(&UserContext(""), MAX_STEPS)));
        let many = "a*".repeat(500);
        assert!(
            !Pattern::plain(&many).matches(&"a".repeat(499), &Evaluation::new(&UserContext(""), MAX_STEPS))
        );
    }

    #[test]
    fn variables() {
        let parse = |text| Pattern::parse(text, true);
        let home = parse("home/${aws:username}/*").unwrap();
        assert!(home.matches("home/anna/a", &Evaluation::new(&UserContext("anna"), MAX_STEPS)));
        assert!(!home.matches("home/bert/a", &Evaluation::new(&UserContext("anna"), MAX_STEPS)));
        assert!(
            !home.matches("home/bert/a", &Evaluation::new(&UserContext("*"), MAX_STEPS)),
            "a `*` in a substituted value is literal"
        );
        assert!(parse("${*}${?}${$}").unwrap().matches("*?$", &Evaluation::new(&UserContext(""), MAX_STEPS)));
        assert!(
            !parse("a${aws:userid}").unwrap().matches("a", &Evaluation::new(&UserContext(""), MAX_STEPS)),
            "a missing variable is not an empty string"
        );
        assert!(
            parse("a${aws:userid, 'b c'}")
                .unwrap()
                .matches("ab c", &Evaluation::new(&UserContext(""), MAX_STEPS))
        );
        for (text, error) in [
            ("${aws:username", "`${aws:username` has no closing bracket"),
            ("${aws:nobody}", "unknown variable `aws:nobody`"),
            ("${aws:userid, b}", "the default value of `aws:userid` must be in single quotes"),
        ] {
            assert_eq!(parse(text), Err(error.to_owned()));
        }
    }
}
