//! Gateway pools: one key in the roster, which any number of stateless gateways share (`common/docs/gateway-pools.md`).

use super::file::{Addresses, SavedRoster};
use super::identity::{Identity, IdentityError};
use super::text::{self, POOL_PREFIX, TextError};
use super::{Entry, Grant, MachineKeys, Roster, RosterError, SigningKey, Statement};
use crate::message;
use hayloft_common::id::NodeId;
use serde_bytes::{ByteArray, ByteBuf};
use std::str::FromStr;

/// Everything that a pool's gateway knows at its start. It has no `Debug`, because it holds the pool's private key.
#[derive(Clone)]
pub struct PoolSecret {
    seed: [u8; 32],
    /// The entries that a node must not be able to hide.
    roster: Roster,
    /// The `host:port` of some storage nodes.
    pub addresses: Vec<String>,
}

impl Roster {
    /// Adds a pool. It still needs [`Roster::with_wrapped_keys`].
    pub fn with_pool(
        &self,
        name: &str,
        zone: &str,
        gateway: NodeId,
        root: &SigningKey,
    ) -> Result<Self, RosterError> {
        let grant =
            Grant { name: name.into(), zone: zone.into(), storage: false, gateway: true, witness: false };
        self.signed(&Statement::Add(grant, MachineKeys { node: None, gateway: Some(gateway) }), root)?
            .signed(&Statement::Pool { gateway, keys: self.key_state() }, root)
    }
}

impl PoolSecret {
    /// `roster` must have a pool with the key that [`SigningKey::from_seed`] makes of `seed`.
    pub fn new(seed: [u8; 32], roster: &Roster, addresses: Vec<String>) -> Result<Self, RosterError> {
        let id = SigningKey::from_seed(&seed).id();
        let is_needed = |entry: &&Entry| match entry.statement() {
            Some(Statement::Add(_, keys)) => keys.gateway == Some(id),
            Some(Statement::Pool { gateway, .. }) => gateway == id,
            other => matches!(other, Some(Statement::RetireSecret | Statement::RequireSignatures { .. })),
        };
        let entries = roster.entries().filter(is_needed).cloned().collect();
        Ok(Self { seed, roster: Roster::new(roster.authority()).with_entries(entries)?, addresses })
    }

    pub fn identity(&self) -> Result<Identity, IdentityError> {
        Identity::from_seed(&self.seed)
    }

    /// The zone that the operator gave the pool. The roster records the pool's name in place of a missing one.
    pub fn zone(&self) -> Option<String> {
        self.roster.gateways().find(|pool| pool.zone != pool.name).map(|pool| pool.zone.clone())
    }

    pub fn saved_roster(&self) -> SavedRoster {
        SavedRoster { roster: self.roster.clone(), addresses: Addresses::new(), epoch: 0 }
    }

    pub fn to_text(&self) -> String {
        let fields = (ByteArray::new(self.seed), ByteBuf::from(self.roster.encode()), &self.addresses);
        POOL_PREFIX.to_owned() + &text::encode(&message::encode(&fields))
    }
}

impl FromStr for PoolSecret {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        // Docker's `--env-file` keeps quotes, and people save the variable's name with its value.
        let all = text::digits(&text.replace("HAYLOFT_JOIN_TOKEN=", "").replace(['"', '\''], ""));
        let digits = all.strip_prefix(&text::digits(POOL_PREFIX)).ok_or(TextError::NotPoolSecret)?;
        let parse = |bytes: Vec<u8>| {
            let (seed, roster, addresses): (ByteArray<32>, ByteBuf, _) =
                message::decode("a pool's secret", &bytes).ok()?;
            let (seed, roster) = (seed.into_array(), Roster::decode(&roster).ok()?);
            roster.is_pool(SigningKey::from_seed(&seed).id()).then_some(Self { seed, roster, addresses })
        };
        text::decode(digits).and_then(parse).ok_or(TextError::DamagedToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roster::{RecoveryKey, Token};
    use hayloft_common::env::Env;

    const SEED: [u8; 32] = [2; 32];

    fn encrypted_cluster() -> (Roster, PoolSecret) {
        let (key, entropy) = (RecoveryKey::new([1; 20]), Env::real().entropy);
        let roster = Roster::new(key.authority()).with_new_key(&key, 1, &*entropy).unwrap();
        let roster = roster.signed(&roster.signature_requirement(), &key.root_key()).unwrap();
        let roster =
            roster.with_pool("apps", "apps", SigningKey::from_seed(&SEED).id(), &key.root_key()).unwrap();
        let roster = roster.with_wrapped_keys(&key, &*entropy).unwrap();
        let secret = PoolSecret::new(SEED, &roster, vec!["paris.example.org:3901".into()]).unwrap();
        (roster, secret)
    }

    #[test]
    fn a_node_can_hide_neither_encryption_nor_signatures_from_a_pool() {
        let (roster, secret) = encrypted_cluster();
        let secret: PoolSecret =
            format!("\u{feff}HAYLOFT_JOIN_TOKEN='{}'\r\n", secret.to_text()).parse().unwrap();
        let (known, key) = (secret.saved_roster().roster, secret.identity().unwrap().signing_key());
        assert!(known.requires_signatures() && known.key_state() == roster.key_state());
        assert!(known.ring_for(&key).is_none() && secret.zone().is_none());
        assert!(known.merged(&roster.encode()).unwrap().ring_for(&key).is_some());
    }

    #[test]
    fn truncated_secrets_and_tokens_of_the_other_kind_are_refused() {
        let text = encrypted_cluster().1.to_text();
        for end in POOL_PREFIX.len()..text.len() {
            assert_eq!(text[..end].parse::<PoolSecret>().err(), Some(TextError::DamagedToken));
        }
        assert_eq!(text.parse::<Token>(), Err(TextError::PoolSecret));
        let token = Token::new([3; 16], NodeId([4; 32]), Vec::new()).to_text();
        assert_eq!(token.parse::<PoolSecret>().err(), Some(TextError::NotPoolSecret));
    }

    #[test]
    fn only_the_root_key_makes_a_pool() {
        let (roster, pool) = (encrypted_cluster().0, SigningKey::from_seed(&SEED));
        let statement = Statement::Pool { gateway: NodeId([9; 32]), keys: roster.key_state() };
        assert!(matches!(roster.signed(&statement, &pool), Err(RosterError::NotAuthorized)));
    }
}
