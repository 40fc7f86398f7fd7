//! Derives the state of the encryption keys from the roster's signed entries: which key generations are in use, and which gateways have the newest.
//! Each key rotation starts a new generation.

use super::entry::{NewKey, Statement};
use super::key::SigningKey;
use super::wrapped_key;
use hayloft_common::crypt::{KeyState, Ring};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};

/// The state of the encryption keys. All fields except `state` describe the newest generation.
#[derive(Clone, Debug, Default)]
pub(super) struct Encryption {
    pub(super) state: KeyState,
    /// The key check value. `None` if the generation is known only from an invitation.
    pub(super) check: Option<Hash>,
    /// The removed gateways listed by each `NewKey` statement. Concurrent rotations produce several statements for one generation.
    pub(super) excluded: Vec<BTreeSet<NodeId>>,
    pub(super) wrapped_keys: BTreeMap<NodeId, Vec<ByteBuf>>,
}

impl Encryption {
    /// `statements` must already be authorized. Their order does not matter.
    pub(super) fn of(statements: &[&Statement]) -> Self {
        let state_in = |statement: &&Statement| match statement {
            Statement::NewKey(NewKey { state, .. }) | Statement::Pool { keys: state, .. } => Some(*state),
            Statement::Invite(invitation) if invitation.grant.gateway => Some(invitation.keys),
            _ => None,
        };
        let state = statements.iter().filter_map(state_in).max().unwrap_or_default();
        let mut this = Self { state, ..Self::default() };
        for statement in statements {
            if let Statement::NewKey(new) = statement
                && new.state.newest == state.newest
            {
                this.check = Some(new.check);
                this.excluded.push(new.excluded.clone());
            }
        }
        for statement in statements {
            match statement {
                Statement::WrapKey { check, wrapped_keys } if Some(*check) == this.check => {
                    for (gateway, wrapped) in wrapped_keys {
                        this.wrapped_keys.entry(*gateway).or_default().push(wrapped.clone());
                    }
                }
                Statement::RetireKeys { check } if Some(*check) == this.check => {
                    this.state.oldest = state.newest;
                }
                _ => {}
            }
        }
        this
    }

    /// Unwraps a gateway's key. A wrapped key counts only if it matches the key check value that the root key has announced.
    pub(super) fn ring_for(&self, gateway: &SigningKey) -> Option<Ring> {
        let candidates = self.wrapped_keys.get(&gateway.id())?.iter();
        candidates
            .filter_map(|wrapped| wrapped_key::unwrap(wrapped, gateway))
            .map(|secret| Ring::new(self.state.newest, secret))
            .find(|ring| Some(ring.check()) == self.check)
    }
}
