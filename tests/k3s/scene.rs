//! One event from its beginning to its end, and the questions that are asked after each.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::api::items;
use crate::apps::{self, Pod};
use crate::home::{BOARDS, Home, eventually, until};

/// What an event has done to the owner.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// By their labels.
    pub deleted: BTreeSet<String>,
    /// Of K3s.
    pub exits: usize,
    /// How many calls have failed, and after how many seconds the last one did.
    pub app: (usize, u64),
    pub writes: (usize, u64),
    /// The conditions that `status` has shown.
    pub status: BTreeSet<String>,
    pub messages: BTreeSet<String>,
    /// What only this event measures.
    pub notes: Vec<String>,
}

pub struct Scene<'a> {
    home: &'a mut Home,
    /// Times count from here.
    pub began: Instant,
    before: BTreeMap<String, Pod>,
    exits: usize,
    may_delete: BTreeSet<String>,
    outcome: Outcome,
}

impl Deref for Scene<'_> {
    type Target = Home;

    fn deref(&self) -> &Home {
        self.home
    }
}

impl DerefMut for Scene<'_> {
    fn deref_mut(&mut self) -> &mut Home {
        self.home
    }
}

impl<'a> Scene<'a> {
    /// Waits until every app is where it belongs, and answers.
    pub fn begin(home: &'a mut Home) -> Self {
        apps::put_in_order(&home.api);
        answers(home);
        // A home's pods are older than a moment. If containerd loses all trace of one that may not
        // restart, the kubelet leaves it pending for ever.
        home.lab.hosts.iter().for_each(|host| drop(host.shell("sync -f /")));
        let (before, exits) = (apps::pods(&home.api), home.exits());
        let (may_delete, outcome) = Default::default();
        Self { home, began: Instant::now(), before, exits, may_delete, outcome }
    }

    /// These kinds of pods may be deleted from a board.
    pub fn may_delete(&mut self, kinds: &[&str], at: usize) {
        self.may_delete.extend(kinds.iter().map(|kind| format!("{kind}@{}", BOARDS[at])));
    }

    pub fn note(&mut self, text: String) {
        println!("  {text}");
        self.outcome.notes.push(text);
    }

    /// Notes how long the event has taken so far.
    pub fn note_duration(&mut self) {
        self.note(format!("{} s in all", self.began.elapsed().as_secs()));
    }

    /// Waits until so many seconds after the beginning.
    pub fn wait_until(&self, seconds: u64) {
        thread::sleep(Duration::from_secs(seconds).saturating_sub(self.began.elapsed()));
    }

    /// Asks `status`, and notes its conditions. Returns them as `status` has them.
    pub fn conditions(&mut self) -> Vec<Json> {
        if self.setup.is_stock {
            return Vec::new();
        }
        let (_, said) = self.command(&["status", "-o", "json"]);
        let first = serde_json::Deserializer::from_str(&said).into_iter::<Json>().next();
        let status = first.and_then(Result::ok).unwrap_or_default();
        let conditions = items(&status["cluster"]["conditions"]).to_vec();
        let ids = conditions.iter().filter_map(|one| one["id"].as_str());
        self.outcome.status.extend(ids.map(str::to_owned));
        conditions
    }

    /// Waits until the Service's endpoints are such, and notes when they first were.
    pub fn time(&mut self, what: &str, are: impl Fn(&[String]) -> bool) {
        let at = eventually(what, || {
            let seen = self.clients.endpoints.since(self.began);
            seen.iter().find(|(_, nodes)| are(nodes)).map(|(at, _)| *at).ok_or(seen.last().cloned())
        });
        self.note(format!("{what} after {} s", (at - self.began).as_secs()));
    }

    /// The pods of the beginning that are deleted now.
    pub fn deleted(&self) -> BTreeSet<String> {
        let now = apps::pods(&self.api);
        let is_gone = |uid: &String| now.get(uid).is_none_or(|pod| pod.is_deleted);
        let gone = self.before.iter().filter(|(uid, _)| is_gone(uid));
        gone.map(|(_, pod)| pod.label.clone()).collect()
    }

    /// Waits until all is well again, and asks the questions.
    pub fn end(mut self) -> Outcome {
        self.conditions();
        self.wait_for_nodes();
        answers(&self);
        if !self.setup.is_stock {
            self.wait_until_well();
        }
        let seconds = |(count, last): (usize, Duration)| (count, last.as_secs());
        let outcome = Outcome {
            deleted: self.deleted(),
            exits: self.exits().saturating_sub(self.exits),
            app: seconds(self.clients.app.failures(self.began)),
            writes: seconds(self.clients.writes.failures(self.began)),
            messages: self.messages.since(self.began).into_iter().map(|(_, id)| id).collect(),
            ..self.outcome
        };
        println!("  {outcome:?}");
        let unnamed: Vec<_> = outcome.deleted.difference(&self.may_delete).collect();
        assert!(self.home.setup.is_stock || unnamed.is_empty(), "pods were deleted: {unnamed:?}");
        outcome
    }
}

/// Waits until the app and the API have answered every call for some seconds.
fn answers(home: &Home) {
    let (calm, began) = (Duration::from_secs(8), Instant::now());
    until("the app and the API answer", || {
        let Some(since) = Instant::now().checked_sub(calm).filter(|since| began < *since) else {
            return false;
        };
        let is_calm =
            |calls: Vec<(Instant, bool)>| !calls.is_empty() && calls.iter().all(|it| it.1);
        let endpoints = home.clients.endpoints.since(since).pop().map(|(_, nodes)| nodes.len());
        let has_all = endpoints == Some(BOARDS.len());
        has_all
            && is_calm(home.clients.app.since(since))
            && is_calm(home.clients.writes.since(since))
    });
}
