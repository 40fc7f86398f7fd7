//! The two secrets that people copy or type: the recovery key and the invitation token.
//!
//! Both use Crockford's base 32 with a checksum. Parsing ignores case, hyphens and white space, so a line that was wrapped by a
//! mail program or copied from paper still works.

use super::entry::Authority;
use super::identity::{Identity, IdentityError};
use super::key::SigningKey;
use data_encoding::{Encoding, Specification};
use hayloft_common::crypt::Ring;
use hayloft_common::id::{ClusterId, NodeId};
use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut crockford = Specification::new();
    crockford.symbols.push_str("0123456789ABCDEFGHJKMNPQRSTVWXYZ");
    crockford.encoding().expect("the alphabet has 32 distinct symbols")
});
const CHECKSUM_DIGITS: usize = 4;
const GROUP_DIGITS: usize = 6;
const TOKEN_PREFIX: &str = "hl1-";
pub(super) const POOL_PREFIX: &str = "hlp1-";

/// Why a text is not a recovery key or a token. The message never includes the input, which may be a secret.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum TextError {
    #[error("this is not a recovery key: expected six groups of six letters and digits")]
    NotRecoveryKey,
    #[error("the recovery key has a typing error: its checksum does not match")]
    MistypedRecoveryKey,
    #[error("this is not an invitation token: a token begins with `hl1-`, and `hayloft invite` prints it")]
    NotToken,
    #[error("the token is incomplete or has a typing error: copy the whole of it")]
    DamagedToken,
    #[error(
        "this is the secret of a gateway pool, which needs no setup: run `hayloft gateway` with it in HAYLOFT_JOIN_TOKEN"
    )]
    PoolSecret,
    #[error(
        "this is not a pool's secret, which begins with `hlp1-`: create one with `hayloft invite NAME --gateway --pool`. A token that begins \
         with `hl1-` is for `hayloft join` or `hayloft server`"
    )]
    NotPoolSecret,
}

pub(super) fn encode(bytes: &[u8]) -> String {
    BASE32.encode(bytes) + &BASE32.encode(blake3::hash(bytes).as_bytes())[..CHECKSUM_DIGITS]
}

/// The digits of a text in their canonical form.
pub(super) fn digits(text: &str) -> String {
    let canonical = |c: char| match c.to_ascii_uppercase() {
        'O' => '0',
        'I' | 'L' => '1',
        other => other,
    };
    // Word processors turn hyphens into dashes.
    let is_separator =
        |c: &char| c.is_whitespace() || matches!(c, '-' | '\u{2010}'..='\u{2015}' | '\u{feff}');
    text.chars().filter(|c| !is_separator(c)).map(canonical).collect()
}

/// `None` unless the checksum matches.
pub(super) fn decode(digits: &str) -> Option<Vec<u8>> {
    let payload = digits.get(..digits.len().checked_sub(CHECKSUM_DIGITS)?)?;
    let bytes = BASE32.decode(payload.as_bytes()).ok()?;
    (encode(&bytes) == digits).then_some(bytes)
}

/// The secret from which a cluster's root key and encryption keys are derived. No daemon needs it.
#[derive(Clone, PartialEq, Eq)]
pub struct RecoveryKey([u8; 20]);

impl RecoveryKey {
    pub fn new(random: [u8; 20]) -> Self {
        Self(random)
    }

    pub fn root_key(&self) -> SigningKey {
        SigningKey::from_seed(&blake3::derive_key("hayloft root key", &self.0))
    }

    /// The key of node `number` of the founding machine, if that runs one node per disk. It is derived, so that a node can rejoin even if
    /// its data disk is lost together with the system disk.
    pub fn disk_node_key(&self, number: u8) -> Result<Identity, IdentityError> {
        Identity::from_seed(&blake3::derive_key("hayloft disk node key", &[&self.0[..], &[number]].concat()))
    }

    /// The encryption keys of all generations of a cluster.
    pub fn ring(&self, cluster: ClusterId) -> Ring {
        Ring::from_seed(blake3::derive_key(
            "hayloft encryption keys",
            &[&self.0[..], cluster.as_bytes()].concat(),
        ))
    }

    /// The authority of a cluster that was created with this key. A cluster converted from `rpc_secret` keeps its existing ID instead.
    pub fn authority(&self) -> Authority {
        let root = self.root_key().id();
        Authority { root, cluster: ClusterId(fingerprint("hayloft cluster id", root)) }
    }

    pub fn to_text(&self) -> String {
        let digits = encode(&self.0);
        let groups = (0..digits.len()).step_by(GROUP_DIGITS).map(|at| &digits[at..at + GROUP_DIGITS]);
        groups.collect::<Vec<_>>().join("-")
    }
}

impl FromStr for RecoveryKey {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        let digits = digits(text);
        if digits.chars().count() != GROUP_DIGITS * 6 {
            return Err(TextError::NotRecoveryKey);
        }
        decode(&digits)
            .and_then(|bytes| bytes.try_into().ok())
            .map(Self)
            .ok_or(TextError::MistypedRecoveryKey)
    }
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(recovery key)")
    }
}

fn fingerprint(purpose: &str, root: NodeId) -> [u8; 16] {
    let hash = blake3::derive_key(purpose, &root.0);
    std::array::from_fn(|at| hash[at])
}

/// What an invited machine needs: the invitation's private key, a fingerprint of the root key, and the registrar's addresses.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    seed: [u8; 16],
    root: [u8; 16],
    /// `host:port`, the best first.
    pub addresses: Vec<String>,
}

impl Token {
    pub fn new(random: [u8; 16], root: NodeId, addresses: Vec<String>) -> Self {
        Self { seed: random, root: fingerprint("hayloft token root", root), addresses }
    }

    /// The invitation's signing key. Its public key identifies the invitation in the roster.
    pub fn key(&self) -> SigningKey {
        SigningKey::from_seed(&blake3::derive_key("hayloft invitation key", &self.seed))
    }

    pub fn is_for(&self, root: NodeId) -> bool {
        self.root == fingerprint("hayloft token root", root)
    }

    pub fn to_text(&self) -> String {
        let bytes = [&self.seed[..], &self.root, self.addresses.join(",").as_bytes()].concat();
        TOKEN_PREFIX.to_owned() + &encode(&bytes)
    }
}

impl FromStr for Token {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        // People paste the whole command of an invitation.
        let all = digits(text.rsplit_once("hayloft join ").map_or(text, |(_, token)| token));
        if all.starts_with(&digits(POOL_PREFIX)) {
            return Err(TextError::PoolSecret);
        }
        let rest = all.strip_prefix(&digits(TOKEN_PREFIX)).ok_or(TextError::NotToken)?;
        let parse = |bytes: Vec<u8>| {
            let (seed, rest) = bytes.split_first_chunk()?;
            let (root, addresses) = rest.split_first_chunk()?;
            let addresses = std::str::from_utf8(addresses).ok()?.split(',').map(str::to_owned).collect();
            Some(Self { seed: *seed, root: *root, addresses })
        };
        decode(rest).and_then(parse).ok_or(TextError::DamagedToken)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(token)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn recovery_key_parsing_tolerates_case_separators_and_lookalikes() {
        let key = RecoveryKey::new([0; 20]);
        let text = key.to_text();
        assert_eq!(text.len(), 41);
        for typed in [
            text.to_lowercase(),
            text.replace('-', " "),
            text.replace('-', "\u{2013}"),
            text.replace('0', "O"),
        ] {
            assert_eq!(format!("\u{feff}{typed}\r\n").parse(), Ok(key.clone()));
        }
        assert_eq!(text.replacen('0', "7", 1).parse::<RecoveryKey>(), Err(TextError::MistypedRecoveryKey));
        assert_eq!(text[1..].parse::<RecoveryKey>(), Err(TextError::NotRecoveryKey));
    }

    #[test]
    fn line_wrapped_token_parses_and_truncated_token_is_rejected() {
        let token = Token::new([3; 16], NodeId([4; 32]), vec!["a.example:3901".into(), "[::1]:1".into()]);
        let text = token.to_text();
        assert_eq!(format!("{}\n  {}", &text[..40], &text[40..]).parse(), Ok(token.clone()));
        for end in TOKEN_PREFIX.len()..text.len() {
            assert_eq!(text[..end].parse::<Token>(), Err(TextError::DamagedToken));
        }
        assert_eq!("lyon".parse::<Token>(), Err(TextError::NotToken));
        assert!(token.is_for(NodeId([4; 32])) && !token.is_for(NodeId([5; 32])));
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip_and_no_text_panics(bytes in prop::collection::vec(any::<u8>(), 0..80), text in ".{0,60}") {
            prop_assert_eq!(decode(&encode(&bytes)), Some(bytes));
            let token = format!("hl1-{text}").parse::<Token>();
            prop_assert!(token.is_err() && text.parse::<RecoveryKey>().is_err());
        }
    }
}
