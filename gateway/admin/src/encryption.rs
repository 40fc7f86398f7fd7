//! The GetEncryption endpoint, and the validation of encryption key changes in an imported roster (the signed membership list).

use super::health::{encryption_notes, encryption_status, rejected_rows};
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::crypt::KeyState;
use hayloft_proto::admin::{EncryptionInfo, NextStep};
use hayloft_proto::roster::{Invitation, InvitationState, MemberRole, Roster};

/// The unused invitations for gateways. Expired ones are included, because only the node that admits the machine enforces the expiry.
fn unused_gateway_invitations(roster: &Roster) -> impl Iterator<Item = &Invitation> {
    let unused = roster.invitations().filter(|invited| invited.state == InvitationState::Open);
    unused.map(|invited| &invited.invitation).filter(|invitation| invitation.grant.gateway)
}

/// What the roster lacks before the cluster can be encrypted.
fn roster_prerequisites(roster: Option<&Roster>) -> Vec<NextStep> {
    let step =
        |text: &str, command: &str| NextStep { text: text.to_owned(), commands: vec![command.to_owned()] };
    let mut steps = Vec::new();
    if roster.is_none() {
        steps.push(step(
            "Create a roster and a recovery key. Run this on the machine of each gateway.",
            "hayloft init --existing",
        ));
    }
    if !roster.is_some_and(Roster::is_secret_retired) {
        steps.push(step(
            "Stop accepting rpc_secret, with which any storage node can act as a gateway.",
            "hayloft init --existing --finish",
        ));
    }
    // A gateway invitation from before encryption must be used or cancelled first. Otherwise the node that admits the gateway could make
    // the gateway believe that the cluster is unencrypted.
    let invitations = roster.into_iter().flat_map(unused_gateway_invitations);
    steps.extend(invitations.filter(|invitation| !invitation.keys.is_encrypted()).map(|invitation| {
        let name = &invitation.grant.name;
        // The command identifies the invitation by its key, because a member may have the same name.
        step(
            &format!("Let {name} join with its gateway, or cancel that invitation and repeat it afterwards."),
            &format!("hayloft remove {}", invitation.key.short()),
        )
    }));
    steps
}

/// Rejects an imported roster that retires a key generation still in use, or that invites a gateway with outdated keys.
fn check_key_order(before: Option<&Roster>, after: &Roster) -> AdminResult<()> {
    let keys: KeyState = before.map_or_default(Roster::key_state);
    let refuse = |text: &str| Err(AdminError::conflict("KeysChanged", text));
    if after.key_state().oldest > keys.oldest {
        return refuse(
            "the roster was not imported, because it would make existing data unreadable: only a gateway may retire a key generation, \
             after it has re-encrypted everything. Use `hayloft encrypt` or `hayloft rotate`",
        );
    }
    let is_new =
        |invitation: &Invitation| before.is_none_or(|roster| roster.invitation(invitation.key).is_none());
    if unused_gateway_invitations(after)
        .any(|invitation| is_new(invitation) && invitation.keys.newest < keys.newest)
    {
        return refuse(
            "the invitation was not imported, because the cluster's keys have changed since it was signed: try again",
        );
    }
    Ok(())
}

impl Admin {
    pub(super) async fn encryption_info(&self, call: &Call) -> AdminResult<EncryptionInfo> {
        if call.flag("recheck") {
            self.monitor.recheck_encryption();
        }
        // Gossip first, because another gateway may have changed the keys. If no node answers, the last known state is shown.
        self.membership.round().await;
        let facts = self.monitor.facts();
        if facts.is_recovering {
            return Err(AdminError::unavailable(
                "the state of encryption is unknown, because no surviving node has accepted this recovered machine: see `hayloft status`",
            ));
        }
        let roster = self.trust().roster();
        let members = roster
            .iter()
            .filter(|roster| roster.key_state().is_encrypted())
            .flat_map(|roster| roster.members());
        let pending = members
            .filter(|member| member.role == MemberRole::PendingGateway)
            .map(|member| member.name.clone());
        Ok(EncryptionInfo {
            status: encryption_status(&facts),
            rejections: rejected_rows(&facts),
            warnings: encryption_notes(&facts),
            prerequisites: if facts.encryption.keys.is_encrypted() {
                Vec::new()
            } else {
                roster_prerequisites(roster.as_deref())
            },
            skipped: facts.encryption.progress.skipped.count,
            skipped_examples: facts.encryption.progress.skipped.examples,
            gateways_without_key: facts.encryption.gateways_without_key.into_iter().chain(pending).collect(),
            removed_gateways_with_key: facts.encryption.removed_gateways_with_key,
        })
    }
}

/// Validates the key changes in a roster before it is imported, because roster entries cannot be undone.
pub(super) fn check_key_change(before: Option<&Roster>, after: &Roster) -> AdminResult<()> {
    check_key_order(before, after)?;
    if !after.key_state().is_encrypted() || before.is_some_and(|roster| roster.key_state().is_encrypted()) {
        return Ok(());
    }
    let steps: Vec<String> = roster_prerequisites(Some(after)).into_iter().map(|step| step.text).collect();
    if steps.is_empty() {
        return Ok(());
    }
    let text = format!(
        "the cluster cannot be encrypted yet. {} `hayloft encryption` shows the commands",
        steps.join(" ")
    );
    Err(AdminError::conflict("EncryptionNotReady", text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::env::Env;
    use hayloft_common::id::NodeId;
    use hayloft_proto::roster::{Grant, RecoveryKey, Statement};

    fn key() -> RecoveryKey {
        RecoveryKey::new([1; 20])
    }

    fn signed(roster: &Roster, statement: &Statement) -> Roster {
        roster.signed(statement, &key().root_key()).unwrap()
    }

    fn invite_gateway(keys: KeyState) -> Statement {
        let grant =
            Grant { name: "lyon".into(), zone: "lyon".into(), storage: true, gateway: true, witness: false };
        Statement::Invite(Invitation {
            key: NodeId([4; 32]),
            grant,
            registrar: NodeId([9; 32]),
            expires_ms: 1,
            keys,
            signed_nodes: None,
        })
    }

    fn commands(roster: Option<&Roster>) -> Vec<String> {
        roster_prerequisites(roster).into_iter().flat_map(|step| step.commands).collect()
    }

    #[test]
    fn encryption_needs_a_retired_secret_and_no_unused_gateway_invitation() {
        assert_eq!(commands(None), ["hayloft init --existing", "hayloft init --existing --finish"]);
        let roster = Roster::new(key().authority());
        assert_eq!(commands(Some(&roster)), ["hayloft init --existing --finish"]);
        let roster = signed(&roster, &Statement::RetireSecret);
        assert!(commands(Some(&roster)).is_empty());
        let roster = signed(&roster, &invite_gateway(KeyState::default()));
        assert_eq!(commands(Some(&roster)), ["hayloft remove 04040404"]);
        assert!(commands(Some(&signed(&roster, &roster.removal(vec![NodeId([4; 32])])))).is_empty());
    }

    #[tokio::test]
    async fn an_import_can_neither_retire_a_generation_nor_invite_with_stale_keys() {
        let (plain, env) = (Roster::new(key().authority()), Env::real());
        let new_key = |roster: &Roster, oldest| roster.with_new_key(&key(), oldest, &*env.entropy).unwrap();
        let is_accepted = |before: &Roster, after: &Roster| check_key_order(Some(before), after).is_ok();
        let converting = new_key(&plain, 0);
        assert!(is_accepted(&plain, &converting) && !is_accepted(&plain, &new_key(&plain, 1)));
        assert!(is_accepted(&converting, &new_key(&converting, 0)));
        assert!(!is_accepted(&converting, &new_key(&converting, 1)));
        assert!(!is_accepted(&converting, &signed(&converting, &converting.retirement().unwrap())));
        assert!(is_accepted(&converting, &signed(&converting, &invite_gateway(converting.key_state()))));
        assert!(!is_accepted(&converting, &signed(&converting, &invite_gateway(KeyState::default()))));
    }
}
