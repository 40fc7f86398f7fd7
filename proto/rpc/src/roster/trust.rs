//! Decides which peers a running member trusts. Peers authenticate with the shared cluster secret, or with a key that is in the roster (the signed
//! member list). Both work while a cluster migrates from the secret to a roster (`common/docs/membership.md`).
//!
//! New roster entries take effect at once and are saved afterwards, so that a slow or full disk cannot delay a removal. Only an admission is saved
//! first, because a node that lost it in a crash could admit a second machine with the same token.

use crate::error::{Refusal, RemoteCode, RpcError};
use crate::message::membership::MergeRoster;
use crate::roster::file::{Addresses, RosterFileError, RosterStore, SavedRoster};
use crate::roster::{Choices, Entry, MemberRole, Review, Roster, RosterError, SigningKey, Statement, escrow};
use hayloft_common::config::RpcSecret;
use hayloft_common::crypt::{KeyState, Ring};
use hayloft_common::env::Entropy;
use hayloft_common::hash::Hash;
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::watch;
use std::fmt;
use std::sync::{Arc, OnceLock};

/// Why a member cannot start, or cannot change its roster.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error(
        "the file that `roster_file` names does not exist, and no `rpc_secret` is set. Check that its disk is mounted. If only \
         that file is lost, copy it from any other member; if the daemon's key is lost too, join again under a new name"
    )]
    NoCredentials,
    #[error(
        "the roster belongs to cluster {roster}, but `rpc_secret` to cluster {secret}: remove the secret from the configuration"
    )]
    TwoClusters { roster: ClusterId, secret: ClusterId },
    #[error("this cluster uses `rpc_secret` and has no roster: convert it with `hayloft init --existing`")]
    NoRoster,
    #[error("this gateway is not in the roster: run `hayloft init --existing` on its machine")]
    NotEnrolled,
    #[error(
        "the key of this daemon ({}) is not in its roster, so no member would accept it: restore its key file, or add the \
         machine again with `hayloft invite` and `hayloft join`",
        .0.short()
    )]
    UnknownKey(NodeId),
    #[error(transparent)]
    Roster(#[from] RosterError),
    #[error(transparent)]
    File(#[from] RosterFileError),
}

impl From<TrustError> for RpcError {
    fn from(error: TrustError) -> Self {
        let code = if matches!(error, TrustError::File(_)) { RemoteCode::Io } else { RemoteCode::Conflict };
        Self::remote(code, error.to_string())
    }
}

/// The state that is persisted in the roster file.
#[derive(Clone, Default)]
struct State {
    roster: Option<Arc<Roster>>,
    addresses: Arc<Addresses>,
    epoch: u64,
}

impl State {
    fn digest(&self) -> Option<Hash> {
        self.roster.as_ref().map(|roster| roster.digest())
    }

    fn equals(&self, other: &Self) -> bool {
        self.digest() == other.digest()
            && (self.roster.is_none() || (&self.addresses, self.epoch) == (&other.addresses, other.epoch))
    }
}

/// A member's credentials and its current roster.
pub struct Trust {
    cluster: ClusterId,
    secret: Option<RpcSecret>,
    /// This member's own key.
    key: Option<SigningKey>,
    state: watch::Sender<State>,
    /// `None` for a gateway without `roster_file`, which holds a roster in memory only.
    store: Option<Arc<dyn RosterStore>>,
    /// What the store holds. Locked during a save.
    saved: tokio::sync::Mutex<State>,
    planted: OnceLock<PlantedBugs>,
}

/// The cluster that these credentials belong to.
pub fn cluster_of(secret: Option<&RpcSecret>, saved: Option<&SavedRoster>) -> Result<ClusterId, TrustError> {
    match (secret.map(RpcSecret::cluster_id), saved.map(|saved| saved.roster.authority().cluster)) {
        (Some(secret), Some(roster)) if secret != roster => Err(TrustError::TwoClusters { roster, secret }),
        (secret, roster) => secret.or(roster).ok_or(TrustError::NoCredentials),
    }
}

impl Trust {
    /// `saved` is what `store` holds.
    pub fn new(
        key: SigningKey,
        secret: Option<RpcSecret>,
        saved: Option<SavedRoster>,
        store: Option<Arc<dyn RosterStore>>,
    ) -> Result<Arc<Self>, TrustError> {
        let cluster = cluster_of(secret.as_ref(), saved.as_ref())?;
        let state = saved.map_or_else(State::default, |saved| State {
            roster: Some(Arc::new(saved.roster)),
            addresses: Arc::new(saved.addresses),
            epoch: saved.epoch,
        });
        Ok(Arc::new(Self { key: Some(key), store, ..Self::with_state(cluster, secret, state) }))
    }

    /// A member that has only the secret and saves nothing.
    pub fn of_secret(secret: RpcSecret) -> Arc<Self> {
        Arc::new(Self::with_state(secret.cluster_id(), Some(secret), State::default()))
    }

    fn with_state(cluster: ClusterId, secret: Option<RpcSecret>, state: State) -> Self {
        let (saved, state) = (tokio::sync::Mutex::new(state.clone()), watch::Sender::new(state));
        Self { cluster, secret, key: None, state, store: None, saved, planted: OnceLock::new() }
    }

    /// A copy whose changes are neither shared nor saved.
    pub(crate) fn isolated(&self) -> Arc<Self> {
        Arc::new(Self {
            key: self.key.clone(),
            ..Self::with_state(self.cluster, self.secret.clone(), self.state.get())
        })
    }

    /// Whether this member is one of a pool's gateways.
    pub fn is_pool(&self) -> bool {
        self.roster().zip(self.key()).is_some_and(|(roster, key)| roster.is_pool(key.id()))
    }

    /// Keys for `purpose` that other gateways can derive too: one for an encrypted cluster, until its next key rotation, and one for a pool.
    pub fn shared_keys(&self, purpose: &str) -> Vec<[u8; 32]> {
        let pool = self.key().filter(|_| self.is_pool()).and_then(SigningKey::seed);
        let secrets = self.ring().map(|ring| *ring.secret()).into_iter().chain(pool);
        secrets.map(|secret| blake3::derive_key(purpose, &secret)).collect()
    }

    /// Fails for a daemon that no member would accept, such as one whose key file was lost.
    pub fn check_own_key(&self) -> Result<(), TrustError> {
        match self.key.as_ref().map(SigningKey::id) {
            Some(id) if self.role_of(id) == Err(Refusal::NotInRoster) => Err(TrustError::UnknownKey(id)),
            _ => Ok(()),
        }
    }

    /// Enables deliberate bugs, so that the simulator can prove that its checks detect them. Only the first call has an effect.
    pub fn plant_bugs(&self, bugs: PlantedBugs) {
        let _ = self.planted.set(bugs);
    }

    pub(crate) fn has_bug(&self, bug: PlantedBug) -> bool {
        self.planted.get().is_some_and(|bugs| bugs.has(bug))
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn secret(&self) -> Option<&RpcSecret> {
        self.secret.as_ref()
    }

    pub(crate) fn key(&self) -> Option<&SigningKey> {
        self.key.as_ref()
    }

    /// This member's key, if it is a confirmed gateway.
    pub(crate) fn gateway_key(&self) -> Option<&SigningKey> {
        self.key().filter(|key| self.role_of(key.id()) == Ok(Some(MemberRole::Gateway)))
    }

    pub fn requires_signatures(&self) -> bool {
        self.state.read(|state| state.roster.as_ref().is_some_and(|roster| roster.requires_signatures()))
    }

    pub fn is_bridge(&self, peer: NodeId) -> bool {
        self.role_of(peer) == Ok(Some(MemberRole::Bridge))
    }

    pub fn roster(&self) -> Option<Arc<Roster>> {
        self.state.read(|state| state.roster.clone())
    }

    /// The roster and the known addresses, as a roster file holds them.
    pub fn saved_roster(&self) -> Option<SavedRoster> {
        let State { roster, addresses, epoch } = self.state.get();
        roster.map(|roster| SavedRoster { roster: (*roster).clone(), addresses: (*addresses).clone(), epoch })
    }

    /// This member's private key, encrypted for the recovery key, or for the cluster secret if there is no roster. Empty if the member has no key.
    pub fn escrowed_key(&self, entropy: &dyn Entropy) -> Vec<u8> {
        let root = self.roster().map(|roster| roster.authority().root);
        let recipient = root.or_else(|| Some(escrow::key_of_secret(self.secret()?.own()).id()));
        self.key()
            .zip(recipient)
            .and_then(|(key, recipient)| escrow::wrap(key, recipient, entropy))
            .unwrap_or_default()
    }

    /// The key generations that are in use. A cluster without a roster is not encrypted.
    pub fn key_state(&self) -> KeyState {
        self.state.read(|state| state.roster.as_ref().map_or_default(|roster| roster.key_state()))
    }

    /// Completes when [`Trust::key_state`] is no longer `known`.
    pub async fn key_state_changed(&self, known: KeyState) {
        self.state
            .wait_for(|state| state.roster.as_ref().is_some_and(|roster| roster.key_state() != known))
            .await;
    }

    pub fn review(&self) -> Option<Review> {
        self.state.read(|state| state.roster.as_ref()?.review())
    }

    /// Completes when [`Trust::review`] is no longer `known`.
    pub async fn review_changed(&self, known: Option<Review>) {
        self.state.wait_for(|state| state.roster.as_ref().and_then(|roster| roster.review()) != known).await;
    }

    /// The owner's choices among the sides of a split.
    pub fn choices(&self) -> Choices {
        let choices = self.state.read(|state| Some(state.roster.as_ref()?.choices().clone()));
        choices.filter(|_| !self.has_bug(PlantedBug::ChoiceIgnored)).unwrap_or_default()
    }

    /// Whether the owner has abandoned the layout of `epoch`.
    pub fn is_abandoned(&self, epoch: u64) -> bool {
        !self.has_bug(PlantedBug::ChoiceIgnored)
            && self
                .state
                .read(|state| state.roster.as_ref().is_some_and(|roster| roster.choices().abandons(epoch)))
    }

    /// The keys that were wrapped for this gateway.
    pub fn ring(&self) -> Option<Ring> {
        self.roster()?.ring_for(self.key()?)
    }

    /// Completes when the roster no longer has this digest.
    pub async fn roster_changed(&self, known: Option<Hash>) {
        self.state.wait_for(|state| state.digest() != known).await;
    }

    /// On a gateway: confirms the machines that have joined, and wraps the cluster's keys for their gateways.
    pub(crate) fn accept_new_members(&self, now_ms: u64, entropy: &dyn Entropy) -> Result<(), TrustError> {
        let Some((mut roster, key)) = self.roster().zip(self.gateway_key()) else { return Ok(()) };
        if let Some(confirmation) = roster.confirmation(now_ms) {
            roster = self.sign(&confirmation)?;
        }
        let ring = roster.gateways_without_key().next().and_then(|_| roster.ring_for(key));
        let is_allowed = |gateway| roster.may_receive_keys(gateway, now_ms);
        let statement = ring.and_then(|ring| roster.wrapping_statement(&ring, entropy, is_allowed));
        statement.map_or(Ok(()), |statement| self.sign(&statement).map(drop))
    }

    pub fn digest(&self) -> Option<Hash> {
        self.state.read(State::digest)
    }

    /// Looks up a peer's role in the roster. `None` means that the peer must authenticate with the cluster secret.
    pub fn role_of(&self, peer: NodeId) -> Result<Option<MemberRole>, Refusal> {
        self.state.read(|state| self.role_in(state, peer))
    }

    fn role_in(&self, state: &State, peer: NodeId) -> Result<Option<MemberRole>, Refusal> {
        let Some(roster) = &state.roster else { return Ok(None) };
        match roster.member(peer) {
            Some(member) => Ok(Some(member.role)),
            None if roster.is_removed(peer) => Err(Refusal::Removed),
            None if self.secret.is_some() && !roster.is_secret_retired() => Ok(None),
            None => Err(Refusal::NotInRoster),
        }
    }

    /// Whether this member's roster revokes its own key. That is signed, and final.
    pub fn is_removed(&self) -> bool {
        self.key().is_some_and(|key| self.role_of(key.id()) == Err(Refusal::Removed))
    }

    /// Completes when [`Trust::is_removed`] holds.
    pub async fn removed(&self) {
        let Some(own) = self.key().map(SigningKey::id) else { return std::future::pending().await };
        self.state.wait_for(|state| self.role_in(state, own) == Err(Refusal::Removed)).await;
    }

    /// Completes when the peer's access is revoked.
    pub(crate) async fn revoked(&self, peer: NodeId) {
        if self.has_bug(PlantedBug::RemovalKeepsConnections) {
            return std::future::pending().await;
        }
        self.state.wait_for(|state| self.role_in(state, peer).is_err()).await;
    }

    /// Merges an encoded roster from an authenticated peer. A member without a roster adopts the peer's. This is safe because the peer authenticated
    /// with the cluster secret, which already grants full access.
    pub fn learn(&self, bytes: &[u8]) -> Result<Arc<Roster>, TrustError> {
        let known = if let Some(roster) = self.roster() {
            roster
        } else {
            let roster = Arc::new(Roster::decode(bytes)?);
            if roster.authority().cluster != self.cluster {
                return Err(RosterError::OtherAuthority.into());
            }
            let mut known = roster.clone();
            self.state.modify(|state| {
                known = state.roster.get_or_insert(roster).clone();
                true
            });
            known
        };
        self.add(&known.unknown_entries(bytes)?)
    }

    /// Merges a peer's entries, and returns those that the peer lacks.
    pub fn exchange_entries(&self, theirs: &MergeRoster) -> Result<MergeRoster, TrustError> {
        let roster = self.learn(&theirs.entries)?;
        Ok(MergeRoster {
            entries: roster.encode_if(|id, _| !theirs.held.contains(id)).into(),
            held: roster.entry_ids(),
        })
    }

    /// Merges the credential of a peer that is not authenticated yet. That is safe, because only validly signed entries have an effect.
    pub(crate) fn learn_credential(&self, bytes: &[u8]) {
        if !bytes.is_empty()
            && self.roster().is_some()
            && let Err(error) = self.learn(bytes)
        {
            tracing::debug!(%error, "a peer's credential was rejected");
        }
    }

    /// Signs a statement with this gateway's key and adds it.
    pub fn sign(&self, statement: &Statement) -> Result<Arc<Roster>, TrustError> {
        let roster = self.roster().ok_or(TrustError::NoRoster)?;
        let key = self.key.as_ref().filter(|key| roster.member(key.id()).is_some());
        self.learn(&roster.signed(statement, key.ok_or(TrustError::NotEnrolled)?)?.encode())
    }

    /// Adds entries to the roster, retrying after a concurrent change. Signatures are verified outside the lock, because every handshake and call
    /// needs that lock.
    fn add(&self, entries: &[Entry]) -> Result<Arc<Roster>, TrustError> {
        loop {
            let before = self.roster().ok_or(TrustError::NoRoster)?;
            if entries.is_empty() {
                return Ok(before);
            }
            let after = Arc::new(before.with_entries(entries.to_vec())?);
            if after.digest() == before.digest() {
                return Ok(before);
            }
            let replace = |state: &mut State| {
                let is_current = state.digest() == Some(before.digest());
                if is_current {
                    state.roster = Some(after.clone());
                }
                is_current
            };
            if self.state.modify(replace) {
                return Ok(after);
            }
        }
    }

    /// Saves the entry that `decide` returns, then lets it take effect. No two decisions run at the same time.
    pub(crate) async fn add_durably<E: From<TrustError>>(
        &self,
        decide: impl FnOnce(&Roster) -> Result<Entry, E>,
    ) -> Result<Arc<Roster>, E> {
        let mut saved = self.saved.lock().await;
        let state = self.state.get();
        let roster = state.roster.as_ref().ok_or(TrustError::NoRoster)?;
        let entry = decide(roster)?;
        let after = roster.with_entries(vec![entry.clone()]).map_err(TrustError::from)?;
        if !after.contains(&entry) {
            return Err(TrustError::from(RosterError::NotAuthorized).into());
        }
        if !self.has_bug(PlantedBug::RosterNotDurable) {
            self.write(&mut saved, State { roster: Some(Arc::new(after)), ..state }).await?;
        }
        Ok(self.add(&[entry])?)
    }

    /// Makes the current roster durable.
    pub async fn save(&self) -> Result<(), TrustError> {
        let mut saved = self.saved.lock().await;
        if self.has_bug(PlantedBug::RosterNotDurable) {
            *saved = self.state.get();
        }
        self.write(&mut saved, self.state.get()).await
    }

    async fn write(&self, saved: &mut State, state: State) -> Result<(), TrustError> {
        if let (Some(store), Some(roster), false) = (&self.store, &state.roster, saved.equals(&state)) {
            // If this is cancelled or fails, the store's content is unknown.
            *saved = State::default();
            store
                .save(SavedRoster {
                    roster: (**roster).clone(),
                    addresses: (*state.addresses).clone(),
                    epoch: state.epoch,
                })
                .await?;
        }
        *saved = state;
        Ok(())
    }

    /// Calls `on_change` whenever the roster has changed.
    pub async fn watch_roster(&self, on_change: impl Fn()) {
        let mut digest = self.digest();
        loop {
            digest = self.state.wait_for(|state| state.digest() != digest).await.digest();
            on_change();
        }
    }

    /// Completes when there is something to save.
    pub(crate) async fn unsaved(&self) {
        let saved = self.saved.lock().await.clone();
        self.state.wait_for(|state| !state.equals(&saved)).await;
    }

    /// See [`SavedRoster::epoch`]. An abandoned epoch shows only that the gateway has had a signed layout, so it counts as the first.
    pub(crate) fn saved_epoch(&self) -> u64 {
        let epoch = self.state.read(|state| state.epoch);
        if self.is_abandoned(epoch) { 1 } else { epoch }
    }

    pub(crate) fn record_epoch(&self, epoch: u64) {
        self.state.modify(|state| std::mem::replace(&mut state.epoch, epoch) != epoch);
    }

    pub(crate) fn addresses(&self) -> Arc<Addresses> {
        self.state.read(|state| state.addresses.clone())
    }

    pub(crate) fn record_addresses(&self, node: NodeId, addresses: &[String]) {
        self.state.modify(|state| {
            let is_new = state.addresses.get(&node).is_none_or(|known| known != addresses);
            if is_new {
                Arc::make_mut(&mut state.addresses).insert(node, addresses.to_vec());
            }
            is_new
        });
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}
