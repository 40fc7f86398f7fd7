//! Key escrow: a node stores an encrypted copy of its identity key on its data disks, so that it can rejoin after losing its system disk.
//!
//! A stolen or discarded disk must not grant membership. The key is therefore wrapped for a credential that already grants membership: the recovery
//! key, or the cluster secret if there is no roster.

use super::identity::Identity;
use super::key::SigningKey;
use super::text::RecoveryKey;
use super::wrapped_key;
use hayloft_common::config::RpcSecret;
use hayloft_common::env::Entropy;
use hayloft_common::id::NodeId;

pub(super) fn key_of_secret(secret: &[u8; 32]) -> SigningKey {
    SigningKey::from_seed(&blake3::derive_key("hayloft key escrow", secret))
}

pub(super) fn wrap(key: &SigningKey, recipient: NodeId, entropy: &dyn Entropy) -> Option<Vec<u8>> {
    wrapped_key::wrap(&key.seed()?, recipient, entropy)
}

fn unwrap(escrowed: &[u8], recipient: &SigningKey) -> Option<Identity> {
    Identity::from_seed(&wrapped_key::unwrap(escrowed, recipient)?).ok()
}

/// Decrypts an escrowed key with the recovery key. `None` if the key was wrapped for another credential, or is damaged.
pub fn open(escrowed: &[u8], key: &RecoveryKey) -> Option<Identity> {
    unwrap(escrowed, &key.root_key())
}

/// As [`open`], for a cluster without a roster.
pub fn open_with_secret(escrowed: &[u8], secret: &RpcSecret) -> Option<Identity> {
    secret.accepted().find_map(|secret| unwrap(escrowed, &key_of_secret(secret)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::env::Env;

    #[test]
    fn an_escrowed_key_opens_only_with_its_credential() {
        let node = Identity::generate().unwrap();
        let wrapped_for =
            |recipient: SigningKey| wrap(&node.signing_key(), recipient.id(), &*Env::real().entropy).unwrap();
        let (key, secret) = (RecoveryKey::new([1; 20]), RpcSecret::new([1; 32]));
        let escrowed = wrapped_for(key.root_key());
        assert_eq!(Identity::from_pem(&open(&escrowed, &key).unwrap().to_pem()).unwrap().id(), node.id());
        assert!(open(&escrowed, &RecoveryKey::new([2; 20])).is_none() && open(&[], &key).is_none());
        assert!(open_with_secret(&escrowed, &secret).is_none());
        let escrowed = wrapped_for(key_of_secret(secret.own()));
        assert_eq!(open_with_secret(&escrowed, &secret).unwrap().id(), node.id());
        assert!(open_with_secret(&escrowed, &RpcSecret::new([2; 32])).is_none());
    }
}
