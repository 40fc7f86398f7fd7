//! Joining, removal, conversion and recovery, between running nodes.

use crate::homes::{Home, Machine, NOW_MS, Network, ROLE, within};
use crate::support::{options, secret};
use bytes::Bytes;
use hayloft_common::crypt::KeyState;
use hayloft_common::env::Net as _;
use hayloft_proto::error::{Refusal, RpcError};
use hayloft_proto::message::Class;
use hayloft_proto::roster::file::{RosterFileError, SavedRoster};
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{
    Authority, Grant, Invitation, MachineKeys, RecoveryKey, Roster, SigningKey, Statement, Token,
};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::Role;
use hayloft_proto::transport::join::{Applicant, Application, JoinError, JoinRefusal, Probe};
use hayloft_proto::transport::secure::tls::TlsSecure;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;

fn recovery_key() -> RecoveryKey {
    RecoveryKey::new([1; 20])
}

fn root() -> SigningKey {
    recovery_key().root_key()
}

fn grant(name: &str) -> Grant {
    Grant { name: name.into(), zone: name.into(), storage: true, gateway: false, witness: false }
}

fn with_machines(authority: Authority, machines: &[&Machine]) -> Roster {
    machines.iter().fold(Roster::new(authority), |roster, machine| {
        let keys = MachineKeys { node: Some(machine.id()), gateway: None };
        roster.signed(&Statement::Add(grant(machine.address), keys), &root()).unwrap()
    })
}

/// A machine whose roster names only itself.
fn added(address: &'static str) -> Machine {
    let machine = Machine::new(address, None);
    let roster = with_machines(recovery_key().authority(), &[&machine]);
    *machine.disk.saved.lock() = Some(SavedRoster { roster, addresses: [].into(), epoch: 0 });
    machine
}

async fn sign(home: &Home, statement: impl FnOnce(&Roster) -> Statement) {
    let trust = home.pool.trust();
    let roster = trust.roster().unwrap();
    trust.learn(&roster.signed(&statement(&roster), &root()).unwrap().encode()).unwrap();
    trust.save().await.unwrap();
}

async fn invite(registrar: &Home, n: u8, expires_ms: u64) -> Token {
    let token = Token::new([n; 16], root().id(), vec!["nowhere".into(), "paris".into()]);
    let invitation = Invitation {
        key: token.key().id(),
        grant: grant("new"),
        registrar: registrar.id,
        expires_ms,
        keys: KeyState::default(),
        signed_nodes: None,
    };
    sign(registrar, |_| Statement::Invite(invitation)).await;
    token
}

fn applicant(network: &Arc<Network>, token: &Token) -> Applicant {
    let secure = Arc::new(TlsSecure::new(&Identity::generate().unwrap()).unwrap());
    Applicant { env: network.env(), secure, token: token.clone() }
}

async fn join(network: &Arc<Network>, token: &Token, machine: &Machine) -> Result<(), JoinRefusal> {
    let applicant = applicant(network, token);
    let application = Application {
        node: Some(machine.identity.signing_key()),
        capacity: Some(7),
        ..Application::default()
    };
    match async { applicant.join(&applicant.inspect().await?, application).await }.await {
        Ok(joined) => {
            *machine.disk.saved.lock() = Some(joined.saved);
            Ok(())
        }
        Err(JoinError::Refused(refusal)) => Err(refusal),
        Err(other) => panic!("{other}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_admits_one_of_two_racing_machines_and_that_one_again_after_a_restart() {
    let (network, machine) = (Network::with_closed(&["lyon", "thief"]), added("paris"));
    let paris = machine.start(&network, &[]).await;
    let token = invite(&paris, 1, u64::MAX).await;
    let (lyon, thief) = (Machine::new("lyon", None), Machine::new("thief", None));
    let (winner, loser) = match tokio::join!(join(&network, &token, &lyon), join(&network, &token, &thief)) {
        (Ok(()), Err(JoinRefusal::Used)) => (lyon, thief),
        (Err(JoinRefusal::Used), Ok(())) => (thief, lyon),
        other => panic!("{other:?}"),
    };
    assert_eq!(*paris.staged.lock(), [(winner.id(), 7)]);
    paris.crash();
    let paris = machine.start(&network, &[]).await;
    assert_eq!(join(&network, &token, &loser).await, Err(JoinRefusal::Used));
    assert_eq!(join(&network, &token, &winner).await, Ok(()));
    let winner = winner.start(&network, &[]).await;
    within(3, "it finds the cluster by the saved addresses", || paris.reaches(&winner)).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_request_changes_nothing() {
    let (network, machine) = (Network::with_closed(&[]), added("paris"));
    let paris = machine.start(&network, &[]).await;
    let (expired, cancelled, good) = (
        invite(&paris, 1, NOW_MS).await,
        invite(&paris, 2, u64::MAX).await,
        invite(&paris, 3, u64::MAX).await,
    );
    sign(&paris, |roster| roster.removal(vec![cancelled.key().id()])).await;
    let digest = || paris.pool.trust().roster().unwrap().digest();
    let (before, lyon) = (digest(), Machine::new("lyon", None));
    let unknown = Token::new([4; 16], root().id(), vec!["nowhere".into(), "paris".into()]);
    assert_eq!(join(&network, &unknown, &lyon).await, Err(JoinRefusal::Unknown));
    assert_eq!(join(&network, &expired, &lyon).await, Err(JoinRefusal::Expired));
    assert_eq!(join(&network, &cancelled, &lyon).await, Err(JoinRefusal::Cancelled));
    assert_eq!(join(&network, &good, &machine).await, Err(JoinRefusal::AlreadyMember));
    let other_root = applicant(&network, &Token::new([3; 16], lyon.id(), vec!["paris".into()]));
    assert!(matches!(other_root.inspect().await, Err(JoinError::Impostor { .. })));
    let applicant = applicant(&network, &good);
    let as_gateway = Application { gateway: Some(lyon.identity.signing_key()), ..Application::default() };
    let refused = applicant.join(&applicant.inspect().await.unwrap(), as_gateway).await;
    assert!(matches!(refused, Err(JoinError::Refused(JoinRefusal::NotGranted))));
    machine.disk.is_full.store(true, Ordering::Relaxed);
    assert!(matches!(join(&network, &good, &lyon).await, Err(JoinRefusal::Failed(_))));
    assert_eq!((digest(), paris.staged.lock().len()), (before, 0));
    machine.disk.is_full.store(false, Ordering::Relaxed);
    assert_eq!(join(&network, &good, &lyon).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn the_registrar_connects_back_and_a_closed_port_does_not_fail_the_join() {
    let network = Network::with_closed(&["closed"]);
    let paris = added("paris").start(&network, &[]).await;
    let applicant = applicant(&network, &invite(&paris, 1, u64::MAX).await);
    let (offer, listener) = (applicant.inspect().await.unwrap(), network.listen("open").await.unwrap());
    for address in ["closed", "open"] {
        let probe = Some(Probe { address: address.into(), nonce: [5; 16].into() });
        let node = Some(SigningKey::from_seed(&[2; 32]));
        applicant.join(&offer, Application { node, probe, ..Application::default() }).await.unwrap();
    }
    let mut nonce = Vec::new();
    listener.accept().await.unwrap().stream.read_to_end(&mut nonce).await.unwrap();
    assert_eq!(nonce, [5; 16]);
}

#[tokio::test(start_paused = true)]
async fn the_role_comes_from_the_roster_and_a_non_member_is_refused() {
    let network = Network::with_closed(&[]);
    let paris = added("paris").start(&network, &[]).await;
    let lyon = Machine { role: Role::Gateway, ..added("lyon") }.start(&network, &["paris"]).await;
    within(1, "a credential is enough", || lyon.reaches(&paris)).await;
    let answer = lyon.pool.call(paris.id, options(Class::Small), ROLE, Bytes::new(), Body::empty()).await;
    assert_eq!(answer.unwrap().0, "Storage");
    let non_member = Machine::new("non-member", None);
    *non_member.disk.saved.lock() = Some(SavedRoster {
        roster: (*paris.pool.trust().roster().unwrap()).clone(),
        addresses: [].into(),
        epoch: 0,
    });
    let non_member = non_member.start(&network, &[]).await;
    assert_eq!(non_member.pool.dial_unknown("paris").await, Err(RpcError::Refused(Refusal::NotInRoster)));
    assert!(non_member.pool.trust().check_own_key().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_removed_machine_is_cut_off_in_both_directions_even_by_a_node_that_cannot_save() {
    let (network, machine) = (Network::with_closed(&["lyon", "nantes"]), added("lyon"));
    let paris = added("paris").start(&network, &[]).await;
    let (lyon, nantes) =
        (machine.start(&network, &["paris"]).await, added("nantes").start(&network, &["paris"]).await);
    within(3, "bridged", || lyon.reaches(&nantes) && nantes.reaches(&lyon)).await;
    machine.disk.is_full.store(true, Ordering::Relaxed);
    sign(&paris, |roster| roster.removal(vec![nantes.id])).await;
    let is_disconnected = |home: &Home| !home.reaches(&nantes) && !nantes.reaches(home);
    within(1, "cut off", || is_disconnected(&paris) && is_disconnected(&lyon)).await;
    within(1, "no longer listed", || lyon.membership.peers().len() == 2).await;
    assert_eq!(nantes.pool.dial_unknown("paris").await, Err(RpcError::Refused(Refusal::Removed)));
    machine.disk.is_full.store(false, Ordering::Relaxed);
    within(5, "saved later", || machine.disk.saved.lock().as_ref().unwrap().roster.is_removed(nantes.id))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_running_cluster_adopts_a_roster_and_then_refuses_the_secret() {
    let network = Network::with_closed(&[]);
    let machines = ["paris", "lyon", "outsider"].map(|address| Machine::new(address, Some(secret(1))));
    let paris = machines[0].start(&network, &[]).await;
    let (lyon, outsider) =
        (machines[1].start(&network, &["paris"]).await, machines[2].start(&network, &["paris"]).await);
    within(3, "connected", || outsider.reaches(&lyon)).await;
    assert!(paris.pool.trust().learn(&with_machines(recovery_key().authority(), &[]).encode()).is_err());
    let authority = Authority { cluster: secret(1).cluster_id(), ..recovery_key().authority() };
    paris.pool.trust().learn(&with_machines(authority, &[&machines[0], &machines[1]]).encode()).unwrap();
    within(1, "adopted", || machines[1].disk.saved.lock().is_some()).await;
    assert_eq!(outsider.pool.dial_unknown("lyon").await, Ok(lyon.id));
    sign(&paris, |_| Statement::RetireSecret).await;
    within(1, "cut off", || !outsider.reaches(&lyon) && !outsider.reaches(&paris)).await;
    assert_eq!(outsider.pool.dial_unknown("lyon").await, Err(RpcError::Refused(Refusal::NotInRoster)));
    lyon.echo(&paris, Class::Small, "hello".into()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nodes_behind_nat_find_a_machine_recovered_at_its_old_address() {
    let network = Network::with_closed(&["lyon", "nantes"]);
    let paris = added("paris").start(&network, &[]).await;
    let (lyon, nantes) =
        (added("lyon").start(&network, &["paris"]).await, added("nantes").start(&network, &["paris"]).await);
    within(3, "bridged", || lyon.reaches(&nantes)).await;
    paris.crash();
    tokio::time::sleep(Duration::from_mins(1)).await;
    let successor = added("paris").start(&network, &[]).await;
    within(30, "found", || successor.reaches(&lyon) && lyon.pool.bridge_to(nantes.id) == Some(successor.id))
        .await;
    assert_eq!(successor.pool.trust().roster().unwrap().members().count(), 4);
}

#[test]
fn a_roster_file_round_trips_and_corruption_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (path, machine) = (dir.path().join("roster"), added("paris"));
    assert!(SavedRoster::load(&path).unwrap().is_none());
    let roster = machine.disk.saved.lock().take().unwrap().roster;
    let saved =
        SavedRoster { roster, addresses: [(machine.id(), vec!["paris:1".to_owned()])].into(), epoch: 0 };
    saved.save(&path).unwrap();
    assert_eq!(SavedRoster::load(&path).unwrap().unwrap().encode(), saved.encode());
    for end in 0..saved.encode().len() {
        std::fs::write(&path, &saved.encode()[..end]).unwrap();
        assert!(matches!(SavedRoster::load(&path), Err(RosterFileError::Invalid { .. })));
    }
}
