//! The cluster secret, which authenticates members, and its rotation.
//!
//! Normally it is one string of 64 hexadecimal digits. During a rotation there are two: a member authenticates with the first
//! and accepts either, so that machines can restart one at a time. The cluster ID is derived from the original secret and is
//! stored with later ones, so it never changes.

use crate::id::ClusterId;
use std::fmt;
use std::str::FromStr;

/// The cluster secret and its rotation state. Only [`RpcSecret::to_text`] prints it.
#[derive(Clone)]
pub struct RpcSecret {
    own: [u8; 32],
    other: Option<Secondary>,
    cluster: ClusterId,
}

/// A second secret that is accepted from peers during a rotation.
#[derive(Clone, Copy)]
enum Secondary {
    /// The secret that will replace the current one.
    Next([u8; 32]),
    /// The previous secret.
    Old([u8; 32]),
}

/// Why a cluster secret cannot be parsed. The message never includes the input.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum RpcSecretError {
    #[error(
        "the secret must be 64 hexadecimal digits (32 bytes), but has {length} characters; generate one with `openssl rand -hex 32`"
    )]
    NotHex { length: usize },
    #[error(
        "cannot parse the secret ({words} words): expected one secret, optionally with `next:SECRET` or `old:SECRET` and `cluster:ID`; \
         `hayloft rotate-secret` writes them"
    )]
    WordCount { words: usize },
}

fn parse_hex<const N: usize>(text: &str) -> Result<[u8; N], RpcSecretError> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).map_err(|_| RpcSecretError::NotHex { length: text.len() })?;
    Ok(bytes)
}

/// Derives the cluster ID from the cluster's original secret.
fn derive_cluster_id(secret: &[u8; 32]) -> ClusterId {
    let hash = blake3::keyed_hash(secret, b"hayloft cluster id");
    let mut id = ClusterId::default();
    id.0.copy_from_slice(&hash.as_bytes()[..ClusterId::LEN]);
    id
}

impl RpcSecret {
    /// A secret that has never been rotated.
    pub fn new(own: [u8; 32]) -> Self {
        Self { own, other: None, cluster: derive_cluster_id(&own) }
    }

    /// The ID of the cluster that uses this secret.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster
    }

    /// The secret with which this node authenticates.
    pub fn own(&self) -> &[u8; 32] {
        &self.own
    }

    /// The secrets that this node accepts from peers.
    pub fn accepted(&self) -> impl Iterator<Item = &[u8; 32]> {
        let other = self.other.as_ref().map(|(Secondary::Next(secret) | Secondary::Old(secret))| secret);
        std::iter::once(&self.own).chain(other)
    }

    /// Advances the rotation, and returns the new state and the step number: 1 also accepts `new_secret`, 2 authenticates with the new secret,
    /// and 3 drops the old secret. Each step must reach all machines before the next begins.
    #[must_use]
    pub fn step(&self, new_secret: [u8; 32]) -> (Self, u8) {
        let (own, other, step) = match self.other {
            None => (self.own, Some(Secondary::Next(new_secret)), 1),
            Some(Secondary::Next(next)) => (next, Some(Secondary::Old(self.own)), 2),
            Some(Secondary::Old(_)) => (self.own, None, 3),
        };
        (Self { own, other, cluster: self.cluster }, step)
    }

    /// The contents of the secret's file.
    pub fn to_text(&self) -> String {
        let mut text = hex::encode(self.own) + "\n";
        match &self.other {
            Some(Secondary::Next(secret)) => text = text + "next:" + &hex::encode(secret) + "\n",
            Some(Secondary::Old(secret)) => text = text + "old:" + &hex::encode(secret) + "\n",
            None => {}
        }
        if self.other.is_some() || self.cluster != derive_cluster_id(&self.own) {
            text = text + "cluster:" + &self.cluster.to_string() + "\n";
        }
        text
    }
}

impl FromStr for RpcSecret {
    type Err = RpcSecretError;

    fn from_str(text: &str) -> Result<Self, RpcSecretError> {
        let (mut own, mut other, mut cluster, mut words) = (None, None, None, 0);
        for word in text.split_whitespace() {
            words += 1;
            let is_first = match word.split_once(':') {
                None => own.replace(parse_hex(word)?).is_none(),
                Some(("next", secret)) => other.replace(Secondary::Next(parse_hex(secret)?)).is_none(),
                Some(("old", secret)) => other.replace(Secondary::Old(parse_hex(secret)?)).is_none(),
                Some(("cluster", id)) => cluster.replace(ClusterId(parse_hex(id)?)).is_none(),
                Some(_) => false,
            };
            if !is_first {
                return Err(RpcSecretError::WordCount { words: text.split_whitespace().count() });
            }
        }
        // With two secrets the cluster ID cannot be derived, because it is unknown which is the original.
        match (own, other, cluster) {
            (Some(own), None, None) => Ok(Self::new(own)),
            (Some(own), other, Some(cluster)) => Ok(Self { own, other, cluster }),
            (None, None, None) => Err(RpcSecretError::NotHex { length: 0 }),
            _ => Err(RpcSecretError::WordCount { words }),
        }
    }
}

impl PartialEq for RpcSecret {
    fn eq(&self, other: &Self) -> bool {
        // blake3 hashes are compared in constant time.
        blake3::hash(self.to_text().as_bytes()) == blake3::hash(other.to_text().as_bytes())
    }
}

impl fmt::Debug for RpcSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rotation_step_is_compatible_with_the_previous_one() {
        let first = RpcSecret::new([1; 32]);
        let mut current = first.clone();
        for number in 1..=3 {
            let (next, step) = current.step([2; 32]);
            assert_eq!(step, number);
            assert_eq!(next.cluster_id(), first.cluster_id());
            assert!(next.accepted().any(|secret| secret == current.own()));
            assert!(current.accepted().any(|secret| secret == next.own()));
            assert_eq!(next.to_text().parse::<RpcSecret>().unwrap(), next);
            current = next;
        }
        assert_eq!(current.accepted().collect::<Vec<_>>(), [&[2; 32]]);
        assert_ne!(current.cluster_id(), RpcSecret::new([2; 32]).cluster_id());
        assert_eq!(first.to_text(), format!("{}\n", "01".repeat(32)));
    }

    #[test]
    fn invalid_secrets_are_rejected_without_being_echoed() {
        let secret = "ab".repeat(32);
        for text in ["", "not-the-secret", &secret[1..], &format!("{secret}0")] {
            assert!(matches!(text.parse::<RpcSecret>(), Err(RpcSecretError::NotHex { .. })), "{text}");
        }
        for text in [format!("{secret} {secret}"), format!("{secret} next:{secret}"), format!("{secret} a:b")]
        {
            let error = text.parse::<RpcSecret>().unwrap_err();
            assert_eq!(error, RpcSecretError::WordCount { words: 2 });
            assert!(!error.to_string().contains(&secret));
        }
        assert_eq!(format!("{:?}", secret.parse::<RpcSecret>().unwrap()), "(secret)");
    }
}
