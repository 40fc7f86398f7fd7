//! Converts the `prefix`, `start` and `end` parameters of a K2V request into one interval of keys.

/// Keys from `from` (included) up to `to` (excluded; `None`: no end), by bytes. In reverse they are returned in descending order.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KeyRange {
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    pub to: Option<serde_bytes::ByteBuf>,
    pub reverse: bool,
}

/// An invalid combination of `start` and `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeError {
    #[error("`end` must sort after `start`")]
    EndBelowStart,
    #[error("with `reverse`, `end` must sort before `start`")]
    EndAboveStart,
}

/// The first byte string after all keys with `prefix`, or `None` if the prefix is empty. Relies on UTF-8 never containing 0xff.
fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let (last, head) = prefix.split_last()?;
    Some([head, &[last.saturating_add(1)]].concat())
}

/// The immediate successor of `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl KeyRange {
    /// The keys that begin with `prefix`, from `start` (included) to `end` (excluded). In reverse `start` is the highest key, and `end` the lower
    /// bound. Empty strings for `start` and `end` are keys like any other.
    pub fn new(
        prefix: Option<&str>,
        start: Option<&str>,
        end: Option<&str>,
        reverse: bool,
    ) -> Result<Self, RangeError> {
        match (start, end) {
            (Some(start), Some(end)) if !reverse && end < start => return Err(RangeError::EndBelowStart),
            (Some(start), Some(end)) if reverse && end > start => return Err(RangeError::EndAboveStart),
            _ => {}
        }
        let prefix = prefix.unwrap_or_default().as_bytes();
        let (low, high) = if reverse {
            (end.map(|key| successor(key.as_bytes())), start.map(|key| successor(key.as_bytes())))
        } else {
            (start.map(|key| key.as_bytes().to_vec()), end.map(|key| key.as_bytes().to_vec()))
        };
        let from = low.unwrap_or_default().max(prefix.to_vec());
        let to = match (high, after_prefix(prefix)) {
            (Some(high), Some(after)) => Some(high.min(after)),
            (high, after) => high.or(after),
        };
        Ok(Self { from, to: to.map(Into::into), reverse })
    }

    /// The range that contains only `key`.
    pub fn one(key: &str) -> Self {
        let key = key.as_bytes();
        Self { from: key.to_vec(), to: Some(successor(key).into()), reverse: false }
    }

    pub fn all() -> Self {
        Self::default()
    }

    pub fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| **to <= self.from)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && self.to.as_ref().is_none_or(|to| key < &to[..])
    }

    /// Whether all keys of `other` are keys of this range.
    pub fn includes(&self, other: &Self) -> bool {
        let ends_before = match (&self.to, &other.to) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(end), Some(other)) => other <= end,
        };
        other.is_empty() || (self.from <= other.from && ends_before)
    }

    /// The rest of the range from `key` (inclusive), in the direction of iteration.
    #[must_use]
    pub fn resume_from(&self, key: &[u8]) -> Self {
        if !self.reverse {
            return Self { from: key.to_vec().max(self.from.clone()), ..self.clone() };
        }
        let to = successor(key);
        let to = self.to.as_ref().map_or_else(|| to.clone(), |end| to.clone().min(end.to_vec()));
        Self { to: Some(to.into()), ..self.clone() }
    }
}
