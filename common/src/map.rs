//! The hash map and set to use throughout. Their hasher is fixed, so that simulator runs iterate in the same order. Put untrusted keys in a
//! `BTreeMap`, because this hasher does not resist collision attacks.

use std::hash::{BuildHasherDefault, DefaultHasher};

#[expect(clippy::disallowed_types, reason = "the one place that fixes the hasher")]
pub type HashMap<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<DefaultHasher>>;
#[expect(clippy::disallowed_types, reason = "the one place that fixes the hasher")]
pub type HashSet<K> = std::collections::HashSet<K, BuildHasherDefault<DefaultHasher>>;
