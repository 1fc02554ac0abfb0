//! Publishing: facts about named modules, copied to every node.
//!
//! Always true:
//! - a fact is synced before this node tells others that it has it;
//! - a publication is acknowledged when the fact and the module are on two nodes besides this one, or on all reachable custodians
//!   where there are fewer;
//! - the custodians of a module's name hold the module, unless it was yanked.
//!
//! Nodes forward new facts to their neighbours, and find missed ones by comparing digests.
//!
//! Elsewhere: what a fact is, and how sets of them are joined, is `modules`.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::codec::{self, DecodeError};
use crate::message::in_chunks;
use crate::modules::{MODULE_FACT_BYTES_MAX, MODULE_FACTS_MAX, ModuleFact, Registry, SignedModule};
use crate::placement::Key;
use crate::swarm::{COMPARE_EVERY, COMPARE_SOON, Context, Next, PendingCommand};
use crate::{Answer, Hash, Message, NodeId, Notice, Refusal, Table, Time, WantedBlobs, Write};

/// Time limit of a publication, which includes copying the module to other nodes.
const PUBLISH_MAX: Duration = Duration::from_secs(60);
/// Facts named in one answer to a digest: twice [`MODULE_FACTS_MAX`], 640 KiB.
const NAMES_MAX: usize = 2 * MODULE_FACTS_MAX;
/// Modules fetched at the same time because this node is one of their custodians.
const FETCHES_MAX: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Modules {
    /// The facts about modules that this node knows.
    pub(crate) registry: Registry,
    publishes: Vec<PendingCommand<Hash>>,
    /// Modules that this node is to keep and that this process has found or fetched.
    held: BTreeSet<Hash>,
    fetches: BTreeMap<u64, Hash>,
    /// Nodes that wait for the confirmation that a fact and its module are here.
    askers: BTreeMap<Hash, BTreeSet<NodeId>>,
    /// Neighbours that have confirmed the same set of facts.
    agreed: BTreeSet<NodeId>,
    next_round: Time,
}

impl Modules {
    pub(crate) fn restore_module(&mut self, value: &[u8]) -> Result<(), DecodeError> {
        let signed: SignedModule = codec::decode(value, 2 * MODULE_FACT_BYTES_MAX)?;
        let joined = self.registry.join(signed);
        joined.map(drop).map_err(|error| DecodeError::Malformed(error.to_string()))
    }

    // ---- a user publishes

    pub(crate) fn on_publish_module(&mut self, cx: &mut Context, token: u64, signed: SignedModule) {
        match self.accept(cx, signed) {
            Err(refusal) => cx.out.notify.push(Notice::Done { token, result: Err(refusal) }),
            Ok(fact) => {
                self.publishes.push(PendingCommand::new(token, fact, cx.now, cx.now + PUBLISH_MAX));
                self.advance_publishes(cx);
            }
        }
    }

    /// Accepts a fact signed with this node's key. Publishing the same bytes again returns the existing fact.
    fn accept(&mut self, cx: &mut Context, signed: SignedModule) -> Result<Hash, Refusal> {
        let invalid = |text: String| Err(Refusal::Invalid(text));
        let fact = signed.verify().map_err(|error| Refusal::Invalid(error.to_string()))?;
        let id = fact.id();
        let (name, version) = (&id.name, &id.version);
        let known = self.registry.version(name, version);
        match &fact {
            _ if id.publisher != cx.me() => return invalid("it is signed with another key than this node's".into()),
            _ if self.registry.facts().len() >= MODULE_FACTS_MAX => {
                return invalid(format!("the swarm has {MODULE_FACTS_MAX} facts about modules, and takes no more"));
            }
            ModuleFact::Yanked(_) if known.is_none() => return Err(Refusal::Unknown),
            ModuleFact::Yanked(_) => {}
            ModuleFact::Published(_) if known.is_some_and(|known| known.yanked) => {
                return invalid(format!("{name}@{version} was yanked, which is for good; take a new version"));
            }
            ModuleFact::Published(record) => {
                let before = || known.into_iter().flat_map(|known| &known.records);
                if let Some((fact, _)) = before().find(|(_, before)| before.wasm == record.wasm) {
                    return Ok(*fact);
                }
                if let Some(was) = before().map(|(_, before)| before.wasm).next() {
                    return invalid(format!(
                        "{name}@{version} is published as {was}, and a version never changes; take a new one"
                    ));
                }
                self.held.insert(record.wasm);
            }
        }
        let fact = signed.id();
        self.learn_module(cx, signed, None);
        Ok(fact)
    }

    fn advance_publishes(&mut self, cx: &mut Context) {
        for mut publish in core::mem::take(&mut self.publishes) {
            let (token, id) = (publish.token, publish.about);
            let Some(signed) = self.registry.facts().get(&id) else { continue };
            let Ok(fact) = signed.verify() else { continue };
            match publish.advance(cx.now, cx.copies_of(Key::of_module(&fact.id().name))) {
                Next::Answer(result) => cx.out.notify.push(Notice::Done { token, result }),
                Next::Ask(others) => {
                    for other in others {
                        cx.send(other, Message::Modules { facts: vec![signed.clone()], keep: true });
                    }
                    self.publishes.push(publish);
                }
            }
        }
    }

    pub(crate) fn on_module_kept(&mut self, cx: &mut Context, from: NodeId, fact: Hash) {
        PendingCommand::confirm(&mut self.publishes, &fact, from);
        self.advance_publishes(cx);
    }

    // ---- facts arrive

    pub(crate) fn on_modules(&mut self, cx: &mut Context, from: NodeId, facts: Vec<SignedModule>, keep: bool) {
        for signed in facts {
            let fact = signed.id();
            self.learn_module(cx, signed, Some(from));
            if keep && self.registry.facts().contains_key(&fact) {
                self.askers.entry(fact).or_default().insert(from);
                self.fetch_module_for(cx, fact);
            }
        }
    }

    /// Stores a new fact and forwards it. Invalid facts are ignored.
    fn learn_module(&mut self, cx: &mut Context, signed: SignedModule, from: Option<NodeId>) {
        if self.registry.facts().len() >= NAMES_MAX {
            return;
        }
        let Ok(Some(_)) = self.registry.join(signed.clone()) else { return };
        cx.out.persist.push(Write::put(Table::Modules, *signed.id().as_bytes(), codec::encode(&signed)));
        self.agreed.clear();
        for peer in cx.linked_neighbours().into_iter().filter(|peer| Some(*peer) != from) {
            cx.send(peer, Message::Modules { facts: vec![signed.clone()], keep: false });
        }
        self.fetch_missing_modules(cx);
    }

    /// Fetches the module of a fact, and confirms that to the nodes that asked for it.
    fn fetch_module_for(&mut self, cx: &mut Context, fact: Hash) {
        let signed = self.registry.facts().get(&fact);
        match signed.and_then(|signed| signed.verify().ok()) {
            // Fetched even if it was here before: it may have been deleted, since this node need not keep it.
            Some(ModuleFact::Published(record)) => {
                let from = self.askers.get(&fact).into_iter().flatten().copied().collect::<Vec<_>>();
                self.fetch_module(cx, record.wasm, &from);
            }
            _ => self.confirm_module(cx, fact),
        }
    }

    fn confirm_module(&mut self, cx: &mut Context, fact: Hash) {
        for asker in self.askers.remove(&fact).unwrap_or_default() {
            cx.send(asker, Message::ModuleKept(fact));
        }
    }

    fn fetch_module(&mut self, cx: &mut Context, wasm: Hash, from: &[NodeId]) {
        if !self.fetches.values().any(|fetched| *fetched == wasm) {
            let number = cx.fetch_blobs(WantedBlobs::Blobs(vec![wasm]), from);
            self.fetches.insert(number, wasm);
        }
    }

    pub(crate) fn on_module_fetched(&mut self, cx: &mut Context, fetch: u64, complete: bool) {
        let Some(wasm) = self.fetches.remove(&fetch) else { return };
        if complete {
            self.held.insert(wasm);
            let facts = self.registry.versions().flat_map(|(_, version)| &version.records);
            let facts: Vec<_> = facts.filter(|(_, record)| record.wasm == wasm).map(|(fact, _)| *fact).collect();
            facts.into_iter().for_each(|fact| self.confirm_module(cx, fact));
            self.fetch_missing_modules(cx);
        }
    }

    /// Fetches missing modules that this node is to keep.
    fn fetch_missing_modules(&mut self, cx: &mut Context) {
        if cx.is_settling() {
            return;
        }
        let room = FETCHES_MAX.saturating_sub(self.fetches.len());
        let lacking: Vec<_> = self.modules_to_keep(cx).filter(|(wasm, _)| !self.held.contains(wasm)).collect();
        for (wasm, publisher) in lacking.into_iter().take(room) {
            let from: Vec<_> = cx.linked().into_iter().filter(|node| *node == publisher).collect();
            self.fetch_module(cx, wasm, &from);
        }
    }

    /// Modules that this node is to keep, with their publishers.
    pub(crate) fn modules_to_keep(&self, cx: &Context) -> impl Iterator<Item = (Hash, NodeId)> {
        let me = cx.me();
        let versions = self.registry.versions().filter(|(_, version)| !version.yanked);
        let kept = versions.flat_map(move |(name, version)| {
            let is_custodian = cx.view().custodians(Key::of_module(name)).contains(&me);
            version.records.values().filter(move |record| is_custodian || record.id.publisher == me)
        });
        kept.map(|record| (record.wasm, record.id.publisher))
    }

    // ---- what was missed

    pub(crate) fn every_heartbeat(&mut self, cx: &mut Context) {
        self.advance_publishes(cx);
        if cx.now < self.next_round {
            return;
        }
        self.next_round = cx.about_after(COMPARE_EVERY);
        self.fetch_missing_modules(cx);
        let digest = self.registry.digest();
        let mut others = cx.linked_neighbours();
        others.retain(|peer| !self.agreed.contains(peer));
        for peer in others {
            cx.send(peer, Message::ModulesDigest(digest));
        }
    }

    /// The peer may be a new process with another disk.
    pub(crate) fn unconfirm_peer(&mut self, cx: &Context, peer: NodeId) {
        self.agreed.remove(&peer);
        self.next_round = self.next_round.min(cx.now + COMPARE_SOON);
    }

    pub(crate) fn on_modules_digest(&mut self, cx: &mut Context, from: NodeId, digest: Hash) {
        let names = match digest == self.registry.digest() {
            true => Vec::new(),
            false => self.registry.facts().keys().copied().take(NAMES_MAX).collect(),
        };
        cx.send(from, Message::ModulesHave { digest: self.registry.digest(), names });
    }

    /// A neighbour lists its facts, and is sent those that it lacks. It sends those missing here when this node compares.
    pub(crate) fn on_modules_have(&mut self, cx: &mut Context, from: NodeId, digest: Hash, names: Vec<Hash>) {
        if digest == self.registry.digest() {
            self.agreed.insert(from);
            return;
        }
        let names: BTreeSet<Hash> = names.into_iter().take(NAMES_MAX).collect();
        let facts = self.registry.facts().iter();
        let lacking: Vec<_> = facts.filter(|(id, _)| !names.contains(id)).map(|(_, signed)| signed.clone()).collect();
        for facts in in_chunks(lacking, SignedModule::weight) {
            cx.send(from, Message::Modules { facts, keep: false });
        }
    }

    // ---- questions

    pub(crate) fn answer_modules(&self, name: &str) -> Answer {
        let facts = if name.is_empty() {
            self.registry.facts().values().cloned().collect()
        } else {
            in_chunks(self.registry.about(name), SignedModule::weight).into_iter().next().unwrap_or_default()
        };
        Answer::Modules(facts)
    }
}
